//! `blixard secret`. A value comes from a file or standard input, so that it stays out of the shell's history.

use std::io::Read as _;

use blixard_api::function::SecretValue;
use blixard_api::model::Name;
use blixard_api::resources::Done;
use clap::Subcommand;

use crate::kind::SECRET;
use crate::{Context, Ended, Failure, input};

const BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or replace a secret; functions read it at their next deploy
    #[command(
        visible_aliases = ["create", "update"],
        after_help = "Example:\n  blixard secret set token --from-file token.txt"
    )]
    Set {
        name: Name,
        /// The file with the value. A single line of text loses its line break; any other content is stored exactly
        #[arg(long, value_name = "FILE", default_value = "/dev/stdin")]
        from_file: String,
        /// Also store a single line exactly
        #[arg(long)]
        exact: bool,
    },
    /// List the names of secrets
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard secret list")]
    List,
    /// Delete a secret that no VM, deployment, function or bucket uses
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard secret delete token"
    )]
    Delete { name: Name },
}

impl Command {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::Set {
                name,
                from_file,
                exact,
            } => {
                let value = value_of(&read(&from_file).map_err(Failure::unusable)?, exact);
                context
                    .change::<Done>(
                        hyper::Method::PUT,
                        &format!("{}/{name}", SECRET.path()),
                        value.0.into(),
                    )
                    .await?;
                SECRET.report(context, &name, "stored").await
            }
            Self::List => SECRET.list(context).await,
            Self::Delete { name } => SECRET.delete(context, &name).await,
        }
    }
}

fn read(path: &str) -> Result<Vec<u8>, String> {
    let (path, mut bytes) = (input::file(path)?, Vec::new());
    let read = std::fs::File::open(&path)
        .and_then(|it| it.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    match read.map_err(|error| format!("{}: {error}", path.display()))? > BYTES_MAX {
        true => Err(format!("{} exceeds the limit of 64 KiB", path.display())),
        false => Ok(bytes),
    }
}

/// An editor adds a line break to a password, and perhaps a byte order mark.
fn value_of(bytes: &[u8], is_exact: bool) -> SecretValue {
    let text = str::from_utf8(bytes).ok().map(|it| {
        it.trim_start_matches('\u{feff}')
            .trim_end_matches(['\r', '\n'])
    });
    let line = text.filter(|it| !is_exact && !it.contains(['\n', '\0']));
    SecretValue::from_bytes(line.map_or(bytes, str::as_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_line_is_trimmed() {
        let stored = |bytes, is_exact| value_of(bytes, is_exact).to_bytes().unwrap();
        assert_eq!(stored("\u{feff}pass\r\n".as_bytes(), false), b"pass");
        assert_eq!(stored(b"pass\n", true), b"pass\n");
        for exact in [
            &b"-----BEGIN\nkey\n"[..],
            b"\xff\xfe\n",
            b"a\0\n",
            b"\0base64:YQ==",
        ] {
            assert_eq!(stored(exact, false), exact);
        }
    }
}
