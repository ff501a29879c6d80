//! Mutated streams against two sessions of a target. Deterministic: a failure prints the number of the input, and
//! `TIDEWATER_FUZZ_SEED` and `TIDEWATER_FUZZ_INPUTS` choose the run.

use std::{env, panic::catch_unwind};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::*;
use crate::{transport::pdu::NO_TAG, unit::session::Ending};

const INPUTS: u64 = 2000;
const SEED: u64 = 0x7469_6465;
const EDGE_VALUES: [u32; 8] = [0, 1, 511, 512, 0x7fff_ffff, 0x8000_0000, u32::MAX, 4 << 20];

/// A valid request of each kind.
fn corpus() -> Vec<(Header, Vec<u8>)> {
    let unmap = [&[0, 22, 0, 16][..], &[0; 15], &[8, 0, 0, 0, 0]].concat();
    let mut requests = vec![
        (read(1, 8, 3), vec![]),
        (write(2, 8, 1), vec![7; 512]),
        (write(3, 8, 3), vec![7; 100]),
        (command(4, READS, 255, &[0x12, 1, 0x83, 0, 255]), vec![]),
        (command(5, READS, 255, &[0x1a, 0, 0x3f, 0, 255]), vec![]),
        (command(6, READS, 999, &[0x5e, 3, 0, 0, 0, 0, 0, 4, 0]), vec![]),
        (command(7, WRITES, 24, &[0x42, 0, 0, 0, 0, 0, 0, 0, 24]), unmap),
        (command(8, WRITES, 512, &[0x41, 0, 0, 0, 0, 0, 0, 0, 9]), vec![7; 512]),
        (command(9, WRITES, 1024, &[0x89, 0, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 1]), vec![]),
        (command(10, SIMPLE, 0, &[0x16]), vec![]),
        (command(11, SIMPLE + 1, 0, &[0x17]), vec![]),
        (Header::new(opcode::NOP_OUT, FINAL, 12), vec![7; 5]),
        (
            Header::new(opcode::TEXT, FINAL, 13),
            b"SendTargets=\0MaxRecvDataSegmentLength=512\0".into(),
        ),
        (Header::new(opcode::LOGOUT, FINAL, 14), vec![]),
    ];
    requests.extend(
        [(6, 0, 1), (1, 1, 0), (2, 1, 0), (5, 1, 1)]
            .map(|(action, key, other)| reserve_out(15, action, key, other)),
    );
    requests.extend(
        [(1, 3), (1, 15), (2, NO_TAG), (5, NO_TAG)]
            .map(|(function, tag)| (manage(16, function, tag), vec![])),
    );
    requests
}

fn mutate(bytes: &mut Vec<u8>, random: &mut StdRng) {
    let range = if random.random_bool(0.8) { 48 } else { bytes.len() };
    let at = random.random_range(0..range);
    match random.random_range(0..8) {
        0..3 => bytes[at] ^= 1 << random.random_range(0..8),
        3..5 => bytes[at] = random.random(),
        5 => bytes.insert(at, random.random()),
        _ => {
            let field = &mut bytes[at.min(44) / 4 * 4..][..4];
            field.copy_from_slice(&EDGE_VALUES.choose(random).expect("a value").to_be_bytes());
        }
    }
}

/// Whatever one session sends, the other keeps working, and both leave nothing behind.
fn run(random: &mut StdRng, corpus: &[(Header, Vec<u8>)]) {
    let mut rig = Rig::new();
    let [fuzzed, bystander] = ["a", "b"].map(|name| rig.open(name, "MaxBurstLength=1024"));
    let mut requested = Vec::new();
    for _ in 0..random.random_range(1..24) {
        let (header, data) = match requested.pop_if(|_| random.random_bool(0.7)) {
            Some(request) => {
                (data_for(&request), vec![7; request.get(field::DESIRED_LENGTH) as usize])
            }
            None => corpus.choose(random).expect("a request").clone(),
        };
        let cmd_sn = rig.inputs[&fuzzed].1;
        let mut bytes = encode(header.with(field::CMD_SN, cmd_sn), &data, Digests::default());
        while random.random_bool(0.2) {
            mutate(&mut bytes, random);
        }
        rig.send_bytes(fuzzed, &bytes);
        let is_numbered = bytes[0] & IMMEDIATE == 0 && bytes[0] & 0x3f != opcode::DATA_OUT;
        rig.inputs.get_mut(&fuzzed).expect("a session").1 = cmd_sn.wrapping_add(is_numbered.into());
        match random.random_range(0..4) {
            0 => rig.finish_all(),
            1 => rig.send(bystander, write(1, 8, 1), &[9; 512]),
            _ => {}
        }
        let headers = rig.output(fuzzed).into_iter().map(|pdu| pdu.header);
        requested.extend(headers.filter(|header| header.opcode() == opcode::READY_TO_TRANSFER));
    }
    rig.target.close(fuzzed, &Ending::Disconnected);
    rig.target.advance();
    rig.finish_all();
    rig.output(bystander);
    // Only a cold reset, which any initiator may request, ends other sessions.
    if let Some(link) = rig.target.link(bystander) {
        assert_eq!(link.tasks, 0);
        rig.send(bystander, command(2, READS, 36, &[0x12, 0, 0, 0, 36]), &[]);
        assert_eq!(rig.opcodes(bystander), [opcode::DATA_IN]);
    }
    assert!(rig.target.close_all(None, &Ending::Stopped).is_empty());
}

#[test]
fn iscsi_fuzz_leaves_other_sessions_working() {
    let number =
        |name, default| env::var(name).map_or(default, |value| value.parse().expect("a number"));
    let seed = number("TIDEWATER_FUZZ_SEED", SEED);
    let corpus = corpus();
    for input in 0..number("TIDEWATER_FUZZ_INPUTS", INPUTS) {
        let ran =
            catch_unwind(|| run(&mut StdRng::seed_from_u64(seed.wrapping_add(input)), &corpus));
        assert!(ran.is_ok(), "input {input} of TIDEWATER_FUZZ_SEED={seed} failed");
    }
}
