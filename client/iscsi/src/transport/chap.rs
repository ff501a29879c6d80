//! The security stage of a login: CHAP with MD5, in one or both directions (RFC 7143, 12.1.3).

use md5::{Digest as _, Md5};
use subtle::ConstantTimeEq as _;

use super::text::{Answers, Keys, parse_binary, parse_number};
use crate::{Credentials, Secret};

const MD5: &str = "5";

/// The random values with which the target challenges one login.
#[derive(Clone, Copy)]
pub(super) struct Challenge {
    pub(super) id: u8,
    pub(super) bytes: [u8; 16],
}

/// How an initiator must authenticate.
#[derive(Default)]
pub(super) struct Policy {
    /// Any of these is accepted.
    pub(super) credentials: Vec<Credentials>,
    pub(super) is_required: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Method,
    Algorithm,
    Response,
    Nothing,
}

pub(super) struct Authentication {
    policy: Policy,
    challenge: Challenge,
    awaited: Awaited,
}

impl Authentication {
    pub(super) fn new(policy: Policy, challenge: Challenge) -> Self {
        Self { policy, challenge, awaited: Awaited::Method }
    }

    /// Whether the login may leave the security stage.
    pub(super) fn is_satisfied(&self) -> bool {
        self.awaited == Awaited::Nothing
            || self.awaited == Awaited::Method && !self.policy.is_required
    }

    /// Takes the security keys from one request, and answers them. An error is the reason for the log.
    pub(super) fn step(
        &mut self,
        keys: &mut Keys<'_>,
        answers: &mut Answers,
    ) -> Result<(), &'static str> {
        let own: Keys<'_> = keys
            .extract_if(.., |key, _| *key == "AuthMethod" || key.starts_with("CHAP_"))
            .collect();
        if own.is_empty() {
            return Ok(());
        }
        let get = |key| own.get(key).copied().ok_or("the steps of CHAP are out of order");
        self.awaited = match self.awaited {
            Awaited::Method => {
                let is_acceptable = |method: &&str| match *method {
                    "CHAP" => !self.policy.credentials.is_empty(),
                    "None" => !self.policy.is_required,
                    _ => false,
                };
                let refusal = if self.policy.is_required {
                    "the target requires CHAP"
                } else {
                    "the initiator has no CHAP secret here"
                };
                let method = get("AuthMethod")?.split(',').find(is_acceptable).ok_or(refusal)?;
                answers.put("AuthMethod", method);
                if method == "CHAP" { Awaited::Algorithm } else { Awaited::Nothing }
            }
            Awaited::Algorithm => {
                get("CHAP_A")?
                    .split(',')
                    .find(|&offer| offer == MD5)
                    .ok_or("the initiator does not offer MD5")?;
                answers.put("CHAP_A", MD5);
                answers.put("CHAP_I", self.challenge.id);
                answers.put_binary("CHAP_C", &self.challenge.bytes);
                Awaited::Response
            }
            Awaited::Response => {
                let credentials = self.verify(get("CHAP_N")?, get("CHAP_R")?)?;
                if own.contains_key("CHAP_I") || own.contains_key("CHAP_C") {
                    self.prove(credentials, get("CHAP_I")?, get("CHAP_C")?, answers)?;
                }
                Awaited::Nothing
            }
            Awaited::Nothing => return Err("the initiator has already authenticated"),
        };
        Ok(())
    }

    fn verify(&self, user: &str, response: &str) -> Result<&Credentials, &'static str> {
        let response = parse_binary(response).unwrap_or_default();
        let Challenge { id, bytes } = &self.challenge;
        let matches = |known: &&Credentials| {
            known.initiator.user == user
                && bool::from(respond(*id, &known.initiator, bytes).ct_eq(&response[..]))
        };
        self.policy.credentials.iter().find(matches).ok_or("the CHAP name or secret is wrong")
    }

    /// Answers the challenge of an initiator that has authenticated.
    fn prove(
        &self,
        credentials: &Credentials,
        id: &str,
        challenge: &str,
        answers: &mut Answers,
    ) -> Result<(), &'static str> {
        const INVALID: &str = "the initiator's CHAP challenge is invalid";
        let own = credentials.target.as_ref().ok_or("the target has no secret for mutual CHAP")?;
        // Otherwise the target's answer would be a valid response to one of its own challenges.
        if own.secret == credentials.initiator.secret {
            return Err("both directions of CHAP have the same secret");
        }
        let id = parse_number(id).and_then(|id| u8::try_from(id).ok()).ok_or(INVALID)?;
        let is_valid = |bytes: &Vec<u8>| !bytes.is_empty() && *bytes != self.challenge.bytes;
        let challenge = parse_binary(challenge).filter(is_valid).ok_or(INVALID)?;
        answers.put("CHAP_N", &own.user);
        answers.put_binary("CHAP_R", &respond(id, own, &challenge));
        Ok(())
    }
}

pub(super) fn respond(id: u8, secret: &Secret, challenge: &[u8]) -> [u8; 16] {
    Md5::new()
        .chain_update([id])
        .chain_update(&secret.secret)
        .chain_update(challenge)
        .finalize()
        .into()
}
