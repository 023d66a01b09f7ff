//! `blixard dashboard`: a loopback proxy to the API, so that the browser needs neither a token nor a trusted certificate.
//! A random secret keeps other users of this host and other web pages out.

use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::process::Stdio;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use blixard_api::error::{ErrorCode, Reason};
use clap::Args;
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::connection::Api;
use crate::{Context, Ended, Failure, output};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Port on 127.0.0.1 [default: a free one]
    #[arg(long)]
    port: Option<u16>,
    /// Only print the URL
    #[arg(long)]
    no_open: bool,
}

impl Arguments {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        context
            .node
            .ask::<Value>(Method::GET, "/v1/whoami", None)
            .await?;
        let failed = |error| {
            Failure::unusable(format!(
                "cannot serve the dashboard: {error}; try another --port"
            ))
        };
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, self.port.unwrap_or(0)))
            .await
            .map_err(failed)?;
        let secret = crate::context::random_hex();
        let url = format!(
            "http://{}/ui/#token={secret}",
            listener.local_addr().map_err(failed)?
        );
        context.print(&json!({"url": url}), &url)?;
        output::notice("Open this URL in a browser. Press Ctrl-C to stop.");
        let _redirect = (!self.no_open).then(|| open_browser(&url));
        let proxy = Router::new()
            .fallback(forward)
            .layer(DefaultBodyLimit::max(
                blixard_api::function::PAYLOAD_BYTES_MAX,
            ))
            .with_state((
                context.node.clone(),
                blake3::hash(format!("Bearer {secret}").as_bytes()),
            ));
        tokio::select! {
            served = axum::serve(listener, proxy).into_future() => served.map_err(failed),
            _ = tokio::signal::ctrl_c() => Ok(()),
        }
    }
}

/// The URL goes through a private file, because other users can read a command line.
#[expect(clippy::disallowed_methods, reason = "starts the user's browser")]
fn open_browser(url: &str) -> io::Result<NamedTempFile> {
    let mut page = NamedTempFile::with_suffix(".html")?;
    write!(
        page,
        "<meta http-equiv=\"refresh\" content=\"0;url={url}\">"
    )?;
    std::process::Command::new("xdg-open")
        .arg(page.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok(page)
}

async fn forward(
    State((api, expected)): State<(Api, blake3::Hash)>,
    mut parts: Parts,
    body: Bytes,
) -> Response {
    let error = |status: StatusCode, message: String| {
        let code = ErrorCode::from(status);
        let error = json!({"code": code, "reason": Reason::from(code), "message": message});
        (status, Json(json!({"error": error}))).into_response()
    };
    let is_page = parts.method == Method::GET
        && parts
            .uri
            .path()
            .strip_prefix("/ui/")
            .is_some_and(|it| !it.contains(['/', '%']));
    // Hashes compare in constant time.
    if parts
        .headers
        .remove("authorization")
        .is_none_or(|it| blake3::hash(it.as_bytes()) != expected)
        && !is_page
    {
        return error(
            StatusCode::UNAUTHORIZED,
            "open the URL that `blixard dashboard` printed".to_owned(),
        );
    }
    parts.headers.remove("cookie");
    match api
        .send(Request::from_parts(parts, body))
        .await
        .map_err(io::Error::other)
        .and_then(|it| it)
    {
        Ok(response) => response.into_response(),
        Err(why) => error(StatusCode::BAD_GATEWAY, why.to_string()),
    }
}
