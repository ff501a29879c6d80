//! The iSCSI protocol (RFC 7143) up to the end of the login, and the framing that sessions share with it.
//!
//! Only `portal` does I/O.

mod chap;
mod discovery;
mod inbox;
mod link;
mod login;
mod parameters;
pub(crate) mod pdu;
mod portal;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod text;

pub use self::portal::serve;
pub(crate) use self::{
    inbox::Inbox,
    link::{Link, WINDOW},
    login::{Completion, LoginFailure},
    parameters::Parameters,
};

/// All hosts report the same tag, so that initiators see one target port wherever the target is active.
pub(crate) const PORTAL_GROUP: u16 = 1;

/// A violation of the protocol. It ends the connection, as error recovery level 0 requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the initiator sent {0}")]
pub(crate) struct Violation(pub(crate) &'static str);
