//! The NBD side of TLS: the negotiation before STARTTLS, and the exports that a client may use afterwards. Pure.
//!
//! The caller terminates TLS, and passes the plaintext stream on as a [`crate::Visitor::authenticated`].

use crate::handshake::{Handshake, single};
use crate::wire::{self, OptionHeader, Violation, option, reply};

/// What to do after sending the reply to a plaintext option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    ReadOption,
    StartTls,
    Close,
}

pub fn greeting() -> [u8; wire::GREETING_BYTES] {
    Handshake::greeting()
}

/// Replies as the specification's FORCEDTLS mode requires.
pub fn plaintext_option(header: &OptionHeader) -> (Vec<u8>, Next) {
    let (kind, text, next) = match header.option {
        option::EXPORT_NAME => return (Vec::new(), Next::Close),
        option::ABORT => (reply::ACK, "", Next::Close),
        option::STARTTLS if header.length == 0 => (reply::ACK, "", Next::StartTls),
        option::STARTTLS => (
            reply::ERR_INVALID,
            "the option takes no data",
            Next::ReadOption,
        ),
        _ => (
            reply::ERR_TLS_REQD,
            "this server requires TLS with a client certificate",
            Next::ReadOption,
        ),
    };
    (single(header.option, kind, text.as_bytes()), next)
}

/// Export names. A trailing `*` matches any rest, including `@SNAPSHOT`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedExports(pub Vec<String>);

impl AllowedExports {
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|it| {
            it.strip_suffix('*')
                .map_or(it == name, |prefix| name.starts_with(prefix))
        })
    }

    pub(crate) fn handshake(self, client_flags: [u8; 4]) -> Result<Handshake, Violation> {
        let mut handshake = Handshake::begin(client_flags)?;
        handshake.allowed = Some(self);
        Ok(handshake)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_that_names_an_export_is_checked() {
        let mut handshake = AllowedExports(vec!["vm-*".into(), "base".into()])
            .handshake([0, 0, 0, 3])
            .unwrap();
        for (name, is_allowed) in [
            ("vm-a", true),
            ("vm-a@1", true),
            ("base", true),
            ("base@1", false),
            ("base2", false),
            ("vm", false),
        ] {
            let mut question = Vec::new();
            wire::push_string(&mut question, name);
            question.extend([0, 0]);
            for (kind, data) in [
                (option::GO, &question[..]),
                (option::INFO, &question),
                (option::EXPORT_NAME, name.as_bytes()),
            ] {
                let action = handshake.option(kind, Some(data));
                assert_eq!(
                    action.is_ok_and(|it| it.export().is_some()),
                    is_allowed,
                    "{name} by option {kind}"
                );
            }
        }
    }
}
