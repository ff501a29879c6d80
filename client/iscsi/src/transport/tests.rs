//! Framing, logins and discovery, and the initiator's side of the wire for other tests.

use std::{collections::BTreeMap, num::NonZeroU16};

use bytes::{Buf as _, BufMut as _, BytesMut};
use proptest::{collection::vec, prelude::*};

use super::{
    chap::{Challenge, Policy, respond},
    discovery::Discovery,
    login::{Login, Progress},
    parameters::SEGMENT_BYTES,
    pdu::{CONTINUES, Digests, FINAL, Header, NO_TAG, Pdu, digest, field, opcode, padding},
    *,
};
use crate::{Credentials, Listing, Secret};

pub(crate) const IMMEDIATE: u8 = 0x40;
/// The flags of login requests that stay in, or leave, the security and the operational stage.
const SECURITY: u8 = 0x00;
const TO_OPERATIONAL: u8 = 0x81;
const SKIP_OPERATIONAL: u8 = 0x83;
pub(crate) const TO_FULL_FEATURE: u8 = 0x87;
const CHALLENGE: Challenge = Challenge { id: 7, bytes: [9; 16] };
const NAMES: &str = "InitiatorName=IQN.Host TargetName=iqn.target";

pub(crate) fn encode(mut header: Header, data: &[u8], digests: Digests) -> Vec<u8> {
    header.0[5..8].copy_from_slice(&(data.len() as u32).to_be_bytes()[1..]);
    let header_digest = digest(&[&header.0]);
    let data_digest = digest(&[data, padding(data.len())]);
    let length = |is_used| if is_used { 4 } else { 0 };
    let data_digest = &data_digest[..length(digests.data && !data.is_empty())];
    [&header.0, &header_digest[..length(digests.header)], data, padding(data.len()), data_digest]
        .concat()
}

/// Simulates one socket read: moves as much of `bytes` into `inbox` as fits.
pub(crate) fn deliver(inbox: &mut Inbox, bytes: &mut &[u8]) {
    let mut space = inbox.space();
    let count = space.remaining_mut().min(bytes.len());
    space.put_slice(&bytes[..count]);
    bytes.advance(count);
}

fn decode(bytes: &[u8], digests: Digests, read_bytes: usize) -> Result<Vec<Pdu>, Violation> {
    let mut inbox = Inbox::new();
    inbox.configure(digests, SEGMENT_BYTES);
    let mut pdus = Vec::new();
    for mut piece in bytes.chunks(read_bytes) {
        while !piece.is_empty() {
            deliver(&mut inbox, &mut piece);
            while let Some(pdu) = inbox.next(|_| BytesMut::new())? {
                pdus.push(pdu);
            }
        }
    }
    Ok(pdus)
}

/// Takes the PDUs that `link` has queued, which must all have `digests`.
pub(crate) fn sent(link: &mut Link, digests: Digests) -> Vec<Pdu> {
    let bytes = link.unsent().iter().cloned().collect::<Vec<_>>().concat();
    link.advance(bytes.len());
    decode(&bytes, digests, usize::MAX).expect("valid PDUs")
}

/// Spaces separate the `keys`.
pub(crate) fn login_request(flags: u8, isid: u64, keys: &str) -> Pdu {
    let header = Header::new(opcode::LOGIN | IMMEDIATE, flags, 1).with_address(isid << 16);
    Pdu { header, data: keys.replace(' ', "\0").as_bytes().into() }
}

/// Runs a login without CHAP up to its last response.
pub(crate) fn log_in(isid: u64, cmd_sn: u32, keys: &str) -> (Completion, Link) {
    let mut attempt = Attempt::new(None);
    let mut request = login_request(TO_FULL_FEATURE, isid, &format!("{NAMES} {keys}"));
    request.header = request.header.with(field::CMD_SN, cmd_sn);
    let Ok(Progress::Complete(completion)) = attempt.step(&request) else { panic!("no login") };
    (completion, attempt.link)
}

fn secret(user: &str, secret: &str) -> Secret {
    Secret { user: user.to_owned(), secret: secret.to_owned() }
}

fn credentials() -> Credentials {
    Credentials {
        initiator: secret("host", "initiator-secret"),
        target: Some(secret("disk", "target-secret")),
    }
}

fn chap_response(secret: &Secret) -> String {
    format!(
        "CHAP_N={} CHAP_R=0x{}",
        secret.user,
        hex::encode(respond(CHALLENGE.id, secret, &CHALLENGE.bytes))
    )
}

struct Attempt {
    login: Login,
    link: Link,
    credentials: Option<Credentials>,
    parameters: Option<Parameters>,
}

impl Attempt {
    fn new(credentials: Option<Credentials>) -> Self {
        Self { login: Login::new(CHALLENGE), link: Link::default(), credentials, parameters: None }
    }

    /// Returns an attempt that has received the target's challenge.
    fn challenged(credentials: Credentials) -> Self {
        let mut attempt = Self::new(Some(credentials));
        attempt.send(TO_OPERATIONAL, &format!("{NAMES} AuthMethod=None,CHAP")).expect("a method");
        attempt.send(SECURITY, "CHAP_A=7,5").expect("a challenge");
        attempt
    }

    fn step(&mut self, request: &Pdu) -> Result<Progress, LoginFailure> {
        let progress = self.login.step(request, &mut self.link)?;
        let Progress::Identified(names) = &progress else { return Ok(progress) };
        assert_eq!(names.initiator, names.initiator.to_ascii_lowercase());
        let is_required = self.credentials.is_some();
        let policy =
            Policy { credentials: self.credentials.iter().cloned().collect(), is_required };
        self.login.resume(&request.header, policy, &mut self.link)
    }

    /// Returns the keys of the response. A complete login sets `parameters`.
    fn send(&mut self, flags: u8, keys: &str) -> Result<BTreeMap<String, String>, LoginFailure> {
        if let Progress::Complete(completion) = self.step(&login_request(flags, 1, keys))? {
            self.parameters = Some(completion.parameters);
            completion.accept(NonZeroU16::MIN, &mut self.link);
        }
        let [response] = &sent(&mut self.link, Digests::default())[..] else {
            panic!("one response")
        };
        let keys = text::parse(&response.data).expect("valid text");
        Ok(keys.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
    }
}

fn any_pdus() -> impl Strategy<Value = Vec<(Header, Vec<u8>)>> {
    let length = prop_oneof![4 => 0..64_usize, 1 => 4000..9000_usize];
    let pdu =
        (0..0x40_u8, any::<u32>(), length, any::<u8>()).prop_map(|(code, tag, length, byte)| {
            (Header::new(code, FINAL, tag), (0..length).map(|index| byte ^ index as u8).collect())
        });
    vec(pdu, 1..6)
}

proptest! {
    #[test]
    fn pdus_survive_any_division_into_reads(pdus in any_pdus(), header: bool, data: bool, read_bytes in 1..20_000_usize) {
        let digests = Digests { header, data };
        let mut link = Link::default();
        link.digests = digests;
        let mut stream = Vec::new();
        for (header, data) in &pdus {
            stream.extend(encode(*header, data, digests));
            link.send(*header, data.clone().into());
        }
        let expected: Vec<_> = pdus.iter().map(|(header, data)| (header.tag(), &data[..])).collect();
        for decoded in [decode(&stream, digests, read_bytes).expect("valid"), sent(&mut link, digests)] {
            prop_assert_eq!(&decoded.iter().map(|pdu| (pdu.header.tag(), &pdu.data[..])).collect::<Vec<_>>(), &expected);
        }
    }

    #[test]
    fn digests_detect_any_flipped_bit(pdus in any_pdus(), at: prop::sample::Index, bit in 0..8) {
        let digests = Digests { header: true, data: true };
        let mut stream: Vec<_> = pdus.iter().flat_map(|(header, data)| encode(*header, data, digests)).collect();
        *at.get_mut(&mut stream) ^= 1_u8 << bit;
        // A longer header may leave the last PDU incomplete.
        prop_assert!(decode(&stream, digests, 4096).map_or(true, |decoded| decoded.len() < pdus.len()));
    }

    /// The model: a login completes only after the three steps of CHAP, in order and with the right secret.
    #[test]
    fn no_sequence_of_requests_avoids_chap(requests in vec((0..8_usize, 0..12_usize), 1..20)) {
        let flags = [SECURITY, TO_OPERATIONAL, TO_OPERATIONAL, SKIP_OPERATIONAL, TO_FULL_FEATURE, 0x04, 0x8f, CONTINUES];
        let steps = ["AuthMethod=CHAP ".to_owned(), "CHAP_A=5 ".to_owned(), chap_response(&credentials().initiator) + " "];
        let wrong = chap_response(&secret("host", "guess")) + " ";
        let others = ["", "AuthMethod=None ", "CHAP_N=host CHAP_R=0x ", "SessionType=Discovery ", &wrong];
        let mut attempt = Attempt::new(Some(credentials()));
        let mut done = 0;
        for (index, (flag, choice)) in requests.into_iter().enumerate() {
            // Mostly the correct step, so that many logins get far.
            let keys = others.get(choice).copied().or(steps.get(done).map(String::as_str)).unwrap_or_default();
            done += usize::from(choice >= others.len());
            let names = if index == 0 { NAMES } else { "" };
            let result = attempt.send(flags[flag], &format!("{names} {keys}"));
            if result.is_err() || attempt.parameters.is_some() {
                break;
            }
        }
        prop_assert!(attempt.parameters.is_none() || done >= steps.len());
    }

    #[test]
    fn negotiated_lengths_respect_the_offers_and_the_limits(segment in 0..1_usize << 25, burst in 0..1_usize << 25, first in 0..1_usize << 20) {
        let mut attempt = Attempt::new(None);
        let offers = format!("{NAMES} MaxRecvDataSegmentLength={segment} MaxBurstLength={burst:#x} FirstBurstLength={first}");
        let result = attempt.send(TO_FULL_FEATURE, &offers).map(drop);
        prop_assert_eq!(result.is_ok(), (512..1 << 24).contains(&segment));
        let Some(parameters) = attempt.parameters else { return Ok(()) };
        prop_assert_eq!(parameters.segment_bytes, segment);
        prop_assert!((512..=4 << 20).contains(&parameters.burst_bytes));
        prop_assert!(burst < 512 || parameters.burst_bytes <= burst);
        prop_assert!(first < 512 || parameters.first_burst_bytes <= first.min(parameters.burst_bytes).min(SEGMENT_BYTES));
    }
}

#[test]
fn digests_match_the_examples_of_rfc_7143() {
    assert_eq!(digest(&[&[0; 32]]), [0xaa, 0x36, 0x91, 0x8a]);
    assert_eq!(digest(&[&[0xff; 30], &[0xff; 2]]), [0x43, 0xab, 0xa8, 0x62]);
}

#[test]
fn an_oversized_pdu_is_refused_from_its_header() {
    let pdu = encode(
        Header::new(opcode::COMMAND, FINAL, 1),
        &vec![0; SEGMENT_BYTES + 1],
        Digests::default(),
    );
    assert_eq!(
        decode(&pdu[..48], Digests::default(), 48).err(),
        Some(Violation("an oversized PDU"))
    );
}

#[test]
fn a_login_answers_each_offer_and_may_span_several_pdus() {
    let mut attempt = Attempt::new(None);
    assert_eq!(
        attempt.send(0x04 | CONTINUES, "InitiatorName=iqn.host TargetNa"),
        Ok(BTreeMap::new())
    );
    let offers = "me=iqn.target HeaderDigest=CRC32C,None DataDigest=MD5,None InitialR2T=No ImmediateData=No \
                  ErrorRecoveryLevel=2 MaxConnections=8 DefaultTime2Wait=2 X-unknown=1";
    let answers = attempt.send(TO_FULL_FEATURE, offers).expect("logged in");
    let answers: Vec<_> = answers.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let expected = "DataDigest=None DefaultTime2Wait=2 ErrorRecoveryLevel=0 HeaderDigest=CRC32C ImmediateData=No InitialR2T=Yes \
                    MaxConnections=1 MaxRecvDataSegmentLength=262144 TargetPortalGroupTag=1 X-unknown=NotUnderstood";
    assert_eq!(answers.join(" "), expected);
    assert_eq!(attempt.link.digests, Digests { header: true, data: false });
}

#[test]
fn a_login_is_bounded_and_needs_valid_names() {
    let mut attempt = Attempt::new(None);
    let answered = (0..100).take_while(|_| attempt.send(CONTINUES, "padding").is_ok()).count();
    assert_eq!(answered, 16);
    let first = |keys: &str| Attempt::new(None).send(TO_FULL_FEATURE, keys).err();
    assert_eq!(first("InitiatorName=iqn.host"), Some(LoginFailure::Missing("TargetName")));
    for name in ["", "line\nbreak", "quo\"te", &"n".repeat(224)] {
        assert_eq!(
            first(&format!("TargetName=t InitiatorName={name}")),
            Some(Violation("an invalid iSCSI name").into())
        );
    }
}

#[test]
fn mutual_chap_proves_the_target_only_to_an_authenticated_initiator() {
    let answer = |known: Credentials, used: &Secret, challenge: &str| {
        let keys = format!("{} CHAP_I=1 CHAP_C={challenge}", chap_response(used));
        Attempt::challenged(known).send(SKIP_OPERATIONAL, &keys)
    };
    let own = credentials().initiator;
    let proof = answer(credentials(), &own, "0bAQID").expect("authenticated");
    // printf '\001target-secret\001\002\003' | md5sum
    assert_eq!(
        (&*proof["CHAP_N"], &*proof["CHAP_R"]),
        ("disk", "0x14ab4f27bc84027dcab038710932eb08")
    );
    let reflected = format!("0x{}", hex::encode(CHALLENGE.bytes));
    let refused = [
        answer(credentials(), &secret("host", "guess"), "0x01"),
        answer(credentials(), &secret("other", &own.secret), "0x01"),
        answer(credentials(), &own, &reflected),
        answer(Credentials { target: None, ..credentials() }, &own, "0x01"),
        answer(
            Credentials { target: Some(secret("disk", &own.secret)), ..credentials() },
            &own,
            "0x01",
        ),
    ];
    assert!(
        refused.iter().all(|result| matches!(result, Err(LoginFailure::Authentication(_)))),
        "{refused:?}"
    );
}

#[test]
fn a_long_list_of_targets_continues_over_several_responses() {
    let portals =
        ["[::1]:3260", "[::ffff:127.0.0.1]:3261"].map(|portal| portal.parse().expect("an address"));
    let listing = |index| Listing {
        target: format!("iqn.target-{index}"),
        portals: portals.into(),
        credentials: None,
    };
    let mut discovery = Discovery::new(512);
    let mut link = Link::default();
    let mut text = Vec::new();
    let mut transfer = NO_TAG;
    loop {
        let header =
            Header::new(opcode::TEXT | IMMEDIATE, FINAL, 1).with(field::TRANSFER_TAG, transfer);
        let data = if text.is_empty() { "SendTargets=All\0" } else { "" }.into();
        assert_eq!(
            discovery.step(Pdu { header, data }, &mut link, || (0..50).map(listing).collect()),
            Ok(true)
        );
        let response = sent(&mut link, Digests::default()).remove(0);
        assert!(response.data.len() <= 512);
        text.extend(response.data);
        transfer = response.header.get(field::TRANSFER_TAG);
        if response.header.flags() == FINAL {
            break;
        }
    }
    let entry = |index| {
        format!(
            "TargetName=iqn.target-{index}\0TargetAddress=[::1]:3260,1\0TargetAddress=127.0.0.1:3261,1\0"
        )
    };
    assert_eq!(String::from_utf8_lossy(&text), (0..50).map(entry).collect::<String>());
}
