//! Serves the web dashboard from `ui/`, which is embedded in the binary.

use axum::Router;
use axum::response::Redirect;
use axum::routing::get;

const SCRIPT: &str = "text/javascript; charset=utf-8";
const FILES: [(&str, &str, &str); 12] = [
    (
        "",
        "text/html; charset=utf-8",
        include_str!("../ui/index.html"),
    ),
    (
        "style.css",
        "text/css; charset=utf-8",
        include_str!("../ui/style.css"),
    ),
    ("app.js", SCRIPT, include_str!("../ui/app.js")),
    ("api.js", SCRIPT, include_str!("../ui/api.js")),
    ("dom.js", SCRIPT, include_str!("../ui/dom.js")),
    ("charts.js", SCRIPT, include_str!("../ui/charts.js")),
    ("lists.js", SCRIPT, include_str!("../ui/lists.js")),
    ("details.js", SCRIPT, include_str!("../ui/details.js")),
    ("deployment.js", SCRIPT, include_str!("../ui/deployment.js")),
    ("logs.js", SCRIPT, include_str!("../ui/logs.js")),
    ("kinds.js", SCRIPT, include_str!("../ui/kinds.js")),
    ("routes.js", SCRIPT, include_str!("../ui/routes.js")),
];
/// Trusted Types make the browser refuse to parse any string as HTML.
const POLICY: &str = "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'";

pub(super) fn routes() -> Router {
    let redirect = get(async || Redirect::temporary("/ui/"));
    FILES.into_iter().fold(
        Router::new()
            .route("/", redirect.clone())
            .route("/ui", redirect),
        |router, (name, kind, content)| {
            let headers = [
                ("content-type", kind),
                ("content-security-policy", POLICY),
                ("x-content-type-options", "nosniff"),
                ("cache-control", "no-cache"),
            ];
            router.route(
                &format!("/ui/{name}"),
                get(move || async move { (headers, content) }),
            )
        },
    )
}
