//! The login of a connection, as a state machine (RFC 7143, section 6).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{net::SocketAddr, num::NonZeroU16};

use bytes::Bytes;

use super::{
    Link, PORTAL_GROUP, Parameters, Violation,
    chap::{Authentication, Challenge, Policy},
    parameters::{LOGIN_SEGMENT_BYTES, SEGMENT_BYTES},
    pdu::{CONTINUES, Header, Pdu, field, opcode},
    text::{self, Answers, Keys},
};
use crate::Refusal;

/// Bounds the size of a login too, because each request has at most [`LOGIN_SEGMENT_BYTES`].
const REQUESTS_MAX: u32 = 16;
const NAME_BYTES_MAX: usize = 223;

const TRANSIT: u8 = 0x80;
const SECURITY: u8 = 0;
const OPERATIONAL: u8 = 1;
const FULL_FEATURE: u8 = 3;

/// Why a login does not lead to a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LoginFailure {
    #[error("the target is active at {0}")]
    Moved(SocketAddr),
    #[error("no such target exists")]
    NotFound,
    #[error("the initiator may not use the target")]
    Forbidden,
    #[error("the target has no active instance")]
    Unavailable,
    #[error("authentication failed: {0}")]
    Authentication(&'static str),
    #[error(transparent)]
    Violation(#[from] Violation),
    #[error("the initiator requires a later version of iSCSI")]
    Version,
    #[error("the initiator did not send {0}")]
    Missing(&'static str),
    #[error("a session cannot have a second connection")]
    NoSession,
    #[error("the target has too many sessions")]
    Full,
}

impl From<Refusal> for LoginFailure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotFound => Self::NotFound,
            Refusal::Forbidden => Self::Forbidden,
            Refusal::Unavailable => Self::Unavailable,
        }
    }
}

impl LoginFailure {
    /// Queues the response to the login PDU `request`.
    pub(super) fn send(self, request: &Header, link: &mut Link) {
        let status: u32 = match self {
            Self::Moved(_) => 0x0101,
            Self::Violation(_) => 0x0200,
            Self::Authentication(_) => 0x0201,
            Self::Forbidden => 0x0202,
            Self::NotFound => 0x0203,
            Self::Version => 0x0205,
            Self::Missing(_) => 0x0207,
            Self::NoSession => 0x020a,
            Self::Unavailable => 0x0301,
            Self::Full => 0x0302,
        };
        let mut answers = Answers::default();
        if let Self::Moved(portal) = self {
            answers.put_portal(portal);
        }
        let header =
            response(request, stage_of(request) << 2).with(field::LOGIN_STATUS, status << 16);
        link.send_status(header, answers.into_bytes());
    }
}

/// The names in a login's first request, in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Names {
    pub(super) initiator: String,
    /// `None` in a discovery session.
    pub(super) target: Option<String>,
}

/// A login that lacks only its last response.
#[derive(Debug)]
pub(crate) struct Completion {
    pub(crate) parameters: Parameters,
    request: Header,
    answers: Bytes,
}

impl Completion {
    pub(crate) fn isid(&self) -> u64 {
        self.request.address() >> 16
    }

    /// Queues the response that begins the session.
    pub(crate) fn accept(self, handle: NonZeroU16, link: &mut Link) {
        let header = response(&self.request, self.request.flags());
        link.send_status(
            header.with_address(self.isid() << 16 | u64::from(handle.get())),
            self.answers,
        );
        link.digests = self.parameters.digests;
    }

    pub(crate) fn refuse(self, failure: LoginFailure, link: &mut Link) {
        failure.send(&self.request, link);
    }
}

#[derive(Debug)]
pub(super) enum Progress {
    /// The response is queued, and another request must follow.
    Answered,
    /// The caller must look the names up, and [resume](Login::resume) or fail the login.
    Identified(Names),
    Complete(Completion),
}

pub(super) struct Login {
    challenge: Challenge,
    requests: u32,
    stage: u8,
    /// The text of a request that spans several PDUs.
    text: Vec<u8>,
    /// Known after the first complete request.
    authentication: Option<Authentication>,
    is_discovery: bool,
    parameters: Parameters,
    has_declared_segment: bool,
}

impl Login {
    pub(super) fn new(challenge: Challenge) -> Self {
        Self {
            challenge,
            requests: 0,
            stage: SECURITY,
            text: Vec::new(),
            authentication: None,
            is_discovery: false,
            parameters: Parameters::default(),
            has_declared_segment: false,
        }
    }

    /// Handles a request.
    pub(super) fn step(
        &mut self,
        Pdu { header, data }: &Pdu,
        link: &mut Link,
    ) -> Result<Progress, LoginFailure> {
        if self.requests == 0 {
            link.synchronise(header);
            self.stage = stage_of(header);
        }
        self.requests += 1;
        self.check(header)?;
        self.text.extend_from_slice(data);
        if header.flags() & CONTINUES != 0 {
            link.send_status(response(header, self.stage << 2), Bytes::new());
            return Ok(Progress::Answered);
        }
        if self.authentication.is_none() {
            let names = names(&text::parse(&self.text)?)?;
            self.is_discovery = names.target.is_none();
            return Ok(Progress::Identified(names));
        }
        self.respond(header, Answers::default(), link)
    }

    /// Continues with the `request` that has [identified](Progress::Identified) the initiator.
    pub(super) fn resume(
        &mut self,
        request: &Header,
        policy: Policy,
        link: &mut Link,
    ) -> Result<Progress, LoginFailure> {
        self.authentication = Some(Authentication::new(policy, self.challenge));
        let mut answers = Answers::default();
        if !self.is_discovery {
            answers.put("TargetPortalGroupTag", PORTAL_GROUP);
        }
        self.respond(request, answers, link)
    }

    fn check(&self, header: &Header) -> Result<(), LoginFailure> {
        if header.opcode() != opcode::LOGIN {
            return Err(Violation("a request before its login").into());
        }
        if self.requests > REQUESTS_MAX {
            return Err(Violation("too many login requests").into());
        }
        let oldest_version = header.0[3];
        if oldest_version != 0 {
            return Err(LoginFailure::Version);
        }
        if header.address() & 0xffff != 0 {
            return Err(LoginFailure::NoSession);
        }
        let is_valid = |next| {
            matches!(next, OPERATIONAL | FULL_FEATURE)
                && next > self.stage
                && header.flags() & CONTINUES == 0
        };
        if stage_of(header) != self.stage
            || self.stage > OPERATIONAL
            || !next_stage_of(header).is_none_or(is_valid)
        {
            return Err(Violation("an invalid login stage").into());
        }
        Ok(())
    }

    /// Answers the keys of a complete request, and proceeds to the next stage if the initiator has authenticated.
    fn respond(
        &mut self,
        request: &Header,
        mut answers: Answers,
        link: &mut Link,
    ) -> Result<Progress, LoginFailure> {
        let authentication = self.authentication.as_mut().expect("the initiator is identified");
        let text = std::mem::take(&mut self.text);
        let mut keys = text::parse(&text)?;
        // Some initiators repeat these declarations. Only the first request counts.
        keys.retain(|key, _| {
            !matches!(*key, "InitiatorName" | "InitiatorAlias" | "TargetName" | "SessionType")
        });
        if self.stage == SECURITY {
            authentication.step(&mut keys, &mut answers).map_err(LoginFailure::Authentication)?;
        } else if !authentication.is_satisfied() {
            return Err(LoginFailure::Authentication("the target requires CHAP"));
        } else if !std::mem::replace(&mut self.has_declared_segment, true) {
            answers.put(
                "MaxRecvDataSegmentLength",
                if self.is_discovery { LOGIN_SEGMENT_BYTES } else { SEGMENT_BYTES },
            );
        }
        self.parameters.negotiate(keys, &mut answers)?;
        let answers = answers.into_bytes();
        if answers.len() > LOGIN_SEGMENT_BYTES {
            return Err(Violation("too many keys").into());
        }
        match next_stage_of(request).filter(|_| authentication.is_satisfied()) {
            Some(FULL_FEATURE) => {
                return Ok(Progress::Complete(Completion {
                    parameters: self.parameters,
                    request: *request,
                    answers,
                }));
            }
            Some(stage) => {
                link.send_status(response(request, request.flags()), answers);
                self.stage = stage;
            }
            None => link.send_status(response(request, self.stage << 2), answers),
        }
        Ok(Progress::Answered)
    }
}

fn next_stage_of(request: &Header) -> Option<u8> {
    (request.flags() & TRANSIT != 0).then_some(request.flags() & 3)
}

fn stage_of(request: &Header) -> u8 {
    request.flags() >> 2 & 3
}

fn response(request: &Header, flags: u8) -> Header {
    Header::new(opcode::LOGIN_RESPONSE, flags & (TRANSIT | 0x0f), request.tag())
        .with_address(request.address())
}

fn names(keys: &Keys<'_>) -> Result<Names, LoginFailure> {
    let name = |key| {
        let name = keys.get(key).ok_or(LoginFailure::Missing(key))?;
        // Names are logged and stored, and must need no escaping.
        let is_plain = name.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\".contains(&byte));
        if !is_plain || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(LoginFailure::from(Violation("an invalid iSCSI name")));
        }
        Ok(name.to_ascii_lowercase())
    };
    let target = match keys.get("SessionType").copied() {
        Some("Discovery") => None,
        Some("Normal") | None => Some(name("TargetName")?),
        Some(_) => return Err(Violation("an unknown session type").into()),
    };
    Ok(Names { initiator: name("InitiatorName")?, target })
}
