//! The handshake state machine: maps each option to reply bytes and the next action. Pure.
//!
//! ```text
//! greeting -> client flags -> option* -> GO, EXPORT_NAME -> transmission
//!                                     -> ABORT           -> closed
//! ```
//!
//! Every option except EXPORT_NAME has an error reply, after which the client may send another option. Actions such as
//! [`Action::Info`] tell the caller to look up the export and then build the reply.

use serde::{Deserialize, Serialize};

use super::wire::{
    self, Cursor, Violation, allocation, dirty_bitmap, export, hello, info, option, reply,
};
use crate::device::{Access, ConnectError, Look, Session};

/// Options per handshake. Exceeding this closes the connection.
pub(crate) const OPTIONS_MAX: u32 = 256;
/// Largest option payload that is parsed. Larger payloads get ERR_TOO_BIG.
pub(crate) const OPTION_DATA_MAX: u32 = 64 << 10;
/// Largest rejected option payload that is read and discarded. A larger payload closes the connection.
pub(crate) const OPTION_SKIP_MAX: u32 = 4 << 20;
/// Names in a LIST reply. The rest are omitted.
pub(crate) const NAMES_LISTED_MAX: usize = 16 << 10;

/// What a client has negotiated so far.
#[derive(Debug)]
pub(crate) struct Handshake {
    fixed: bool,
    no_zeroes: bool,
    structured: bool,
    contexts: Contexts,
    pub(crate) session: Option<Session>,
    options: u32,
    /// Set for a TLS client.
    pub(crate) allowed: Option<crate::tls::AllowedExports>,
}

/// The metadata contexts that a client selected for one export.
#[derive(Debug, Default)]
struct Contexts {
    export: String,
    allocation: bool,
    /// The base of the dirty bitmap. A connection has at most one.
    base: Option<String>,
}

/// The features negotiated for the transmission phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Features {
    pub(crate) structured: bool,
    pub(crate) allocation: bool,
    /// A connection with this feature is not handed over.
    #[serde(skip)]
    pub(crate) dirty_bitmap: bool,
}

impl Action {
    /// The export that this action refers to.
    pub(crate) fn export(&self) -> Option<&str> {
        match self {
            Self::Info(question) | Self::Go(question) => Some(&question.name),
            Self::ExportName(name) => Some(name),
            Self::Reply(_) | Self::List | Self::Leave(_) => None,
        }
    }
}

/// The caller's next step after an option.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send this reply and continue.
    Reply(Vec<u8>),
    /// List the exports, send [`Handshake::listed`] and continue.
    List,
    /// Look up the export, send [`Handshake::described`] or [`Handshake::refused`], and continue.
    Info(Question),
    /// Like `Info`, but open the export and, on success, enter the transmission phase.
    Go(Question),
    /// Open the export and send [`Handshake::old_answer`]. The only way to refuse is to close the connection.
    ExportName(String),
    /// Send this and close.
    Leave(Vec<u8>),
}

/// The payload of INFO or GO.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Question {
    pub(crate) option: u32,
    pub(crate) name: String,
    wants_name: bool,
}

impl Handshake {
    pub(crate) fn greeting() -> [u8; wire::GREETING_BYTES] {
        let mut bytes = [0; wire::GREETING_BYTES];
        bytes[..8].copy_from_slice(&wire::GREETING_MAGIC.to_be_bytes());
        bytes[8..16].copy_from_slice(&wire::OPTION_MAGIC.to_be_bytes());
        let flags = hello::FIXED_NEWSTYLE | hello::NO_ZEROES;
        bytes[16..].copy_from_slice(&flags.to_be_bytes());
        bytes
    }

    /// Starts from the client's handshake flags.
    pub(crate) fn begin(client_flags: [u8; 4]) -> Result<Self, Violation> {
        let flags = u32::from_be_bytes(client_flags);
        let (fixed, no_zeroes) = (
            u32::from(hello::FIXED_NEWSTYLE),
            u32::from(hello::NO_ZEROES),
        );
        if flags & !(fixed | no_zeroes) != 0 {
            return Err(Violation::ClientFlags(flags));
        }
        Ok(Self {
            fixed: flags & fixed != 0,
            no_zeroes: flags & no_zeroes != 0,
            structured: false,
            contexts: Contexts::default(),
            session: None,
            options: 0,
            allowed: None,
        })
    }

    /// Handles one option. `data` is `None` if it exceeded [`OPTION_DATA_MAX`].
    pub(crate) fn option(&mut self, kind: u32, data: Option<&[u8]>) -> Result<Action, Violation> {
        let action = self.parse_option(kind, data)?;
        let text =
            "the client certificate does not allow this export; see `servers.nbd.tls.clients`";
        let allows =
            |name| self.allows(name) && self.base(name).is_none_or(|base| self.allows(base));
        match action.export().is_none_or(allows) {
            true => Ok(action),
            false if kind == option::EXPORT_NAME => Err(Violation::ExportName(text.to_owned())),
            false => Ok(error(kind, reply::ERR_POLICY, text)),
        }
    }

    pub(crate) fn allows(&self, export: &str) -> bool {
        self.allowed.as_ref().is_none_or(|it| it.contains(export))
    }

    fn parse_option(&mut self, kind: u32, data: Option<&[u8]>) -> Result<Action, Violation> {
        self.options += 1;
        if self.options > OPTIONS_MAX {
            return Err(Violation::TooManyOptions(OPTIONS_MAX));
        }
        if kind == option::EXPORT_NAME {
            return export_name(data);
        }
        if !self.fixed {
            return Err(Violation::OldClient(kind));
        }
        let Some(data) = data else {
            let text = "the option has too much data";
            return Ok(error(kind, reply::ERR_TOO_BIG, text));
        };
        Ok(match kind {
            option::ABORT => Action::Leave(single(kind, reply::ACK, &[])),
            option::LIST if data.is_empty() => Action::List,
            option::INFO | option::GO => question(kind, data),
            option::STRUCTURED_REPLY if data.is_empty() => {
                self.structured = true;
                Action::Reply(single(kind, reply::ACK, &[]))
            }
            option::LIST | option::STRUCTURED_REPLY => {
                error(kind, reply::ERR_INVALID, "the option takes no data")
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => self.meta_context(kind, data),
            option::SESSION => match data.split_first_chunk() {
                Some((id, token)) if token.len() <= Session::TOKEN_BYTES_MAX => {
                    self.session = Some(Session::new(u32::from_be_bytes(*id), token.to_vec()));
                    Action::Reply(single(kind, reply::ACK, &[]))
                }
                _ => error(kind, reply::ERR_INVALID, "malformed session"),
            },
            option::STARTTLS if self.allowed.is_some() => {
                error(kind, reply::ERR_INVALID, "TLS is already in use")
            }
            option::STARTTLS => error(kind, reply::ERR_UNSUP, "TLS is not enabled on this socket"),
            option::EXTENDED_HEADERS => {
                let text = "extended headers are not supported";
                error(kind, reply::ERR_UNSUP, text)
            }
            _ => error(kind, reply::ERR_UNSUP, "unknown option"),
        })
    }

    /// All exports have the same contexts, so the name is only recorded. A lookup costs a store request, and the
    /// following GO does it anyway.
    fn meta_context(&mut self, kind: u32, data: &[u8]) -> Action {
        let is_set = kind == option::SET_META_CONTEXT;
        if is_set {
            // Each SET replaces the previous selection, even if it fails.
            self.contexts = Contexts::default();
        }
        if !self.structured {
            let text = "metadata contexts need structured replies";
            return error(kind, reply::ERR_INVALID, text);
        }
        let Some(wanted) = parse_queries(data, is_set) else {
            return error(kind, reply::ERR_INVALID, "malformed queries");
        };
        let allocation = wanted
            .allocation
            .then(|| (allocation::CONTEXT_ID, allocation::CONTEXT.to_owned()));
        let bitmap = wanted.base.as_ref().map(|base| {
            (
                dirty_bitmap::CONTEXT_ID,
                format!("{}{base}", dirty_bitmap::CONTEXT_PREFIX),
            )
        });
        let mut bytes = Vec::new();
        for (id, name) in allocation.into_iter().chain(bitmap) {
            let id = if is_set { id } else { 0 };
            let context = [&id.to_be_bytes(), name.as_bytes()].concat();
            wire::push_option_reply(&mut bytes, kind, reply::META_CONTEXT, &context);
        }
        if is_set {
            self.contexts = wanted;
        }
        wire::push_option_reply(&mut bytes, kind, reply::ACK, &[]);
        Action::Reply(bytes)
    }

    /// The reply to LIST.
    pub(crate) fn listed(names: &[String]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for name in names.iter().take(NAMES_LISTED_MAX) {
            let mut data = Vec::new();
            wire::push_string(&mut data, wire::clip(name));
            wire::push_option_reply(&mut bytes, option::LIST, reply::SERVER, &data);
        }
        wire::push_option_reply(&mut bytes, option::LIST, reply::ACK, &[]);
        bytes
    }

    /// The success reply to INFO or GO.
    pub(crate) fn described(&self, question: &Question, look: Look) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut push = |data: &[u8]| {
            wire::push_option_reply(&mut bytes, question.option, reply::INFO, data);
        };
        let mut export = info::EXPORT.to_be_bytes().to_vec();
        export.extend_from_slice(&look.size_bytes.to_be_bytes());
        export.extend_from_slice(&self.export_flags(look.access).to_be_bytes());
        push(&export);
        if question.wants_name {
            let mut name = info::NAME.to_be_bytes().to_vec();
            name.extend_from_slice(question.name.as_bytes());
            push(&name);
        }
        // Sent even if not requested, because the 512-byte minimum applies to every client.
        let mut sizes = info::BLOCK_SIZE.to_be_bytes().to_vec();
        for size in [
            wire::BLOCK_BYTES_MIN,
            wire::BLOCK_BYTES_PREFERRED,
            wire::REQUEST_BYTES_MAX,
        ] {
            sizes.extend_from_slice(&size.to_be_bytes());
        }
        push(&sizes);
        wire::push_option_reply(&mut bytes, question.option, reply::ACK, &[]);
        bytes
    }

    /// Precedes [`Self::described`] in the reply to a session's GO.
    pub(crate) fn resume_token(token: &[u8]) -> Vec<u8> {
        single(
            option::GO,
            reply::INFO,
            &[&info::RESUME_TOKEN.to_be_bytes(), token].concat(),
        )
    }

    /// The error reply to the GO of a session that cannot resume.
    pub(crate) fn stale() -> Vec<u8> {
        let text = "the volume was changed, fenced or deleted while the device was disconnected";
        single(option::GO, reply::ERR_STALE, text.as_bytes())
    }

    /// The error reply to INFO or GO, with a message.
    pub(crate) fn refused(question: &Question, why: &ConnectError) -> Vec<u8> {
        let kind = match why {
            ConnectError::Unknown(_) => reply::ERR_UNKNOWN,
            ConnectError::Invalid(_) => reply::ERR_INVALID,
            ConnectError::Refused(_) => reply::ERR_POLICY,
            // Only this error tells the client to retry. An unreachable store must not look like a missing export.
            ConnectError::Unavailable(_)
            | ConnectError::Elsewhere(_)
            | ConnectError::ShuttingDown => reply::ERR_SHUTDOWN,
        };
        single(
            question.option,
            kind,
            wire::clip(&why.to_string()).as_bytes(),
        )
    }

    /// The reply to `EXPORT_NAME`.
    pub(crate) fn old_answer(&self, look: Look) -> Vec<u8> {
        let mut bytes = look.size_bytes.to_be_bytes().to_vec();
        bytes.extend_from_slice(&self.export_flags(look.access).to_be_bytes());
        if !self.no_zeroes {
            bytes.resize(bytes.len() + wire::EXPORT_NAME_PADDING_BYTES, 0);
        }
        bytes
    }

    /// The features negotiated for this export.
    pub(crate) fn features(&self, name: &str) -> Features {
        Features {
            structured: self.structured,
            // A metadata context applies only to the export that it was set for.
            allocation: self.contexts.export == name && self.contexts.allocation,
            dirty_bitmap: self.base(name).is_some(),
        }
    }

    /// The base of the dirty bitmap that the client selected for this export.
    pub(crate) fn base(&self, name: &str) -> Option<&str> {
        self.contexts
            .base
            .as_deref()
            .filter(|_| self.contexts.export == name)
    }

    fn export_flags(&self, access: Access) -> u16 {
        let mut flags = export::HAS_FLAGS
            | export::SEND_FLUSH
            | export::SEND_CACHE
            // A flush covers the acknowledged writes of every connection (promise 1).
            | export::CAN_MULTI_CONN;
        flags |= match access {
            Access::ReadOnly => export::READ_ONLY,
            Access::ReadWrite => {
                export::SEND_FUA
                    | export::SEND_TRIM
                    | export::SEND_WRITE_ZEROES
                    | export::SEND_FAST_ZERO
            }
        };
        if self.structured {
            flags |= export::SEND_DF;
        }
        flags
    }
}

fn export_name(data: Option<&[u8]>) -> Result<Action, Violation> {
    let fault = |text: &str| Violation::ExportName(text.to_owned());
    let data = data.ok_or_else(|| fault("too long"))?;
    if data.len() > wire::STRING_BYTES_MAX {
        return Err(fault("too long"));
    }
    let name = std::str::from_utf8(data).map_err(|_not_text| fault("not UTF-8"))?;
    if name.is_empty() {
        return Err(fault(NO_NAME));
    }
    Ok(Action::ExportName(name.to_owned()))
}

const NO_NAME: &str = "no export name was given, and this server has no default export: \
                       name one (nbd-client -N NAME, nbd+unix:///NAME?socket=…)";

fn question(kind: u32, data: &[u8]) -> Action {
    let Some(question) = parse_question(kind, data) else {
        return error(kind, reply::ERR_INVALID, "malformed option");
    };
    if question.name.is_empty() {
        return error(kind, reply::ERR_UNKNOWN, NO_NAME);
    }
    match kind {
        option::GO => Action::Go(question),
        _ => Action::Info(question),
    }
}

fn parse_question(kind: u32, data: &[u8]) -> Option<Question> {
    let mut cursor = Cursor::new(data);
    let name = cursor.string()?.to_owned();
    let mut wants_name = false;
    for _ in 0..cursor.u16()? {
        wants_name |= cursor.u16()? == info::NAME;
    }
    cursor.is_empty().then_some(Question {
        option: kind,
        name,
        wants_name,
    })
}

fn parse_queries(data: &[u8], is_set: bool) -> Option<Contexts> {
    let mut cursor = Cursor::new(data);
    let export = cursor.string()?.to_owned();
    let count = cursor.u32()?;
    // An empty query list selects `base:allocation` for LIST and nothing for SET.
    let mut wanted = Contexts {
        export,
        allocation: count == 0 && !is_set,
        base: None,
    };
    // Each iteration consumes at least four bytes or ends the loop.
    for _ in 0..count {
        let query = cursor.string()?;
        wanted.allocation |= query == allocation::CONTEXT || (!is_set && query == "base:");
        if let Some(base) = query
            .strip_prefix(dirty_bitmap::CONTEXT_PREFIX)
            .filter(|it| !it.is_empty())
        {
            wanted.base.get_or_insert_with(|| base.to_owned());
        }
    }
    cursor.is_empty().then_some(wanted)
}

fn error(option: u32, kind: u32, text: &str) -> Action {
    Action::Reply(single(option, kind, wire::clip(text).as_bytes()))
}

pub(crate) fn single(option: u32, kind: u32, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(wire::OPTION_REPLY_HEADER_BYTES + data.len());
    wire::push_option_reply(&mut bytes, option, kind, data);
    bytes
}

#[cfg(test)]
mod tests;
