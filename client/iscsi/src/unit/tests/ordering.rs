//! The order of writes, aborts and logins, and a session's bounds.

use super::*;
use crate::{
    scsi::Sense,
    transport::{WINDOW, pdu::NO_TAG},
    unit::target::SESSIONS_MAX,
};

const ABORT_TASK: u8 = 1;
const UNIT_RESET: u8 = 5;
const BLOCK: [u8; 512] = [1; 512];

/// The data of the writes that have started, in order.
fn written(rig: &mut Rig) -> Vec<Bytes> {
    let data = |(_, job)| match job {
        Job::Volume(Operation::Write { data, .. }) => data,
        other => panic!("{other:?}"),
    };
    rig.jobs().into_iter().map(data).collect()
}

#[test]
fn a_write_mixes_immediate_and_solicited_data() {
    let mut rig = Rig::new();
    let a = rig.open("a", "FirstBurstLength=512 MaxBurstLength=1024");
    let data: Vec<_> = (0..2048_u32).map(|index| (index % 251) as u8).collect();
    rig.send(a, write(1, 0, 4), &data[..100]);
    for (number, range) in [100..1124, 1124..2048].into_iter().enumerate() {
        let request = rig.output(a).remove(0).header;
        let asked = [field::DATA_SN, field::OFFSET, field::DESIRED_LENGTH]
            .map(|field| request.get(field) as usize);
        assert_eq!(asked, [number, range.start, range.len()]);
        let mut first = data_for(&request);
        first.0[1] = 0;
        rig.send(a, first, &data[range.start..][..7]);
        let second =
            data_for(&request).with(field::DATA_SN, 1).with(field::OFFSET, range.start as u32 + 7);
        rig.send(a, second, &data[range.start + 7..range.end]);
    }
    assert_eq!(written(&mut rig), [data]);
}

#[test]
fn read_data_respects_the_segment_and_the_burst_and_ends_with_the_residual() {
    let mut rig = Rig::new();
    let a = rig.open("a", "MaxRecvDataSegmentLength=1024 MaxBurstLength=1536");
    rig.send(a, read(1, 0, 7).with(field::EXPECTED_LENGTH, 4000), &[]);
    rig.finish_all();
    let shape = |pdu: Pdu| {
        (
            pdu.header.flags(),
            pdu.header.get(field::OFFSET),
            pdu.data.len(),
            pdu.header.get(field::RESIDUAL),
        )
    };
    let expected = [
        (0, 0, 1024, 0),
        (FINAL, 1024, 512, 0),
        (0, 1536, 1024, 0),
        (FINAL, 2560, 512, 0),
        (0x83, 3072, 512, 416),
    ];
    assert_eq!(rig.output(a).into_iter().map(shape).collect::<Vec<_>>(), expected);
}

#[test]
fn a_write_does_not_overtake_an_overlapping_one_that_awaits_its_data() {
    let mut rig = Rig::new();
    let [a, b] = ["a", "b"].map(|name| rig.open(name, ""));
    rig.send(a, write(1, 0, 1), &[]);
    rig.send(b, write(1, 0, 1), &[2; 512]);
    rig.send(b, write(2, 1, 1), &[3; 512]);
    assert_eq!(written(&mut rig), [vec![3; 512]]);
    let request = rig.output(a).remove(0).header;
    rig.send(a, data_for(&request), &BLOCK);
    assert_eq!(written(&mut rig), [vec![1; 512], vec![2; 512]]);
}

#[test]
fn silence_ends_a_session_with_its_unstarted_writes_and_later_input() {
    let mut rig = Rig::new();
    let [a, b] = ["a", "b"].map(|name| rig.open(name, ""));
    rig.send(a, write(1, 0, 1), &[]);
    let request = rig.output(a).remove(0).header;
    rig.send(b, write(1, 0, 1), &[2; 512]);
    for _ in 0..5 {
        assert!(rig.is_connected(a));
        rig.wait_ms(1000);
        rig.answer_pings(b);
    }
    rig.send(a, data_for(&request), &BLOCK);
    assert_eq!(written(&mut rig), [vec![2; 512]]);
    assert!(!rig.is_connected(a) && rig.is_connected(b));
}

#[test]
fn input_that_waited_during_a_pause_is_dropped() {
    let mut rig = Rig::new();
    let a = rig.open("a", "");
    rig.wait_ms(4001);
    rig.send(a, write(1, 0, 1), &BLOCK);
    assert!(rig.jobs().is_empty() && !rig.is_connected(a));
}

#[test]
fn withholding_data_ends_a_session_that_answers_pings() {
    let mut rig = Rig::new();
    let a = rig.open("a", "");
    rig.send(a, write(1, 0, 1), &[]);
    for _ in 0..31 {
        assert!(rig.is_connected(a));
        rig.wait_ms(1000);
        rig.answer_pings(a);
    }
    assert!(!rig.is_connected(a));
}

#[test]
fn an_abort_is_answered_after_its_write_which_gets_no_status() {
    let mut rig = Rig::new();
    let a = rig.open("a", "");
    rig.send(a, write(1, 0, 1), &BLOCK);
    let running = rig.job();
    rig.send(a, write(2, 1, 1), &[]);
    let request = rig.output(a).remove(0).header;
    for (tag, referenced) in [(11, 1), (12, 2), (13, 3)] {
        rig.send(a, manage(tag, ABORT_TASK, referenced), &[]);
    }
    rig.send(a, data_for(&request), &BLOCK);
    let results = |rig: &mut Rig| {
        rig.output(a).iter().map(|pdu| (pdu.header.tag(), pdu.header.0[2])).collect::<Vec<_>>()
    };
    assert_eq!(results(&mut rig), [(12, 0), (13, 1)]);
    rig.finish(running);
    assert_eq!(results(&mut rig), [(11, 0)]);
    assert!(rig.jobs().is_empty());
}

#[test]
fn a_write_that_its_abort_has_overtaken_never_runs() {
    let mut rig = Rig::new();
    let a = rig.open("a", "");
    let number = rig.inputs[&a].1;
    let abort = manage(9, ABORT_TASK, 2).with(field::REFERENCED_CMD_SN, number.wrapping_add(1));
    rig.send_bytes(
        a,
        &encode(abort.with(field::CMD_SN, number.wrapping_add(2)), &[], Digests::default()),
    );
    assert_eq!(rig.output(a)[0].header.0[2], 0);
    for byte in 1..=3 {
        rig.send(a, write(byte.into(), 0, 1), &[byte; 512]);
    }
    assert_eq!(written(&mut rig), [vec![1; 512], vec![3; 512]]);
}

#[test]
fn a_reset_waits_for_the_writes_of_all_sessions() {
    let mut rig = Rig::new();
    let [a, b] = ["a", "b"].map(|name| rig.open(name, ""));
    rig.send(b, write(1, 0, 1), &BLOCK);
    let running = rig.job();
    rig.send(b, write(2, 1, 1), &[]);
    assert_eq!(rig.opcodes(b), [opcode::READY_TO_TRANSFER]);
    rig.send(a, manage(9, UNIT_RESET, NO_TAG), &[]);
    assert_eq!((rig.opcodes(a), rig.statuses(b)), (vec![], vec![(2, ABORTED)]));
    rig.finish(running);
    assert_eq!(
        (rig.opcodes(a), rig.statuses(b)),
        (vec![opcode::MANAGEMENT_RESPONSE], vec![(1, GOOD)])
    );
}

#[test]
fn a_logout_waits_for_its_writes() {
    let mut rig = Rig::new();
    let a = rig.open("a", "");
    rig.send(a, write(1, 0, 1), &BLOCK);
    let running = rig.job();
    rig.send(a, Header::new(opcode::LOGOUT, FINAL, 2), &[]);
    assert!(rig.output(a).is_empty() && rig.is_connected(a));
    rig.finish(running);
    assert_eq!(rig.opcodes(a), [opcode::LOGOUT_RESPONSE]);
    assert!(!rig.is_connected(a));
}

#[test]
fn a_preemption_is_answered_after_its_record_and_the_victims_writes() {
    for (action, fate) in [(4, CHECK_CONDITION), (5, ABORTED)] {
        let mut rig = Rig::new();
        let [a, b] = ["a", "b"].map(|name| rig.open(name, ""));
        for (id, (header, data)) in [
            (a, reserve_out(1, 0, 0, 10)),
            (a, reserve_out(1, 1, 10, 0)),
            (b, reserve_out(1, 0, 0, 20)),
        ] {
            rig.send(id, header, &data);
            rig.finish_all();
            assert_eq!(rig.statuses(id), [(1, GOOD)]);
        }
        rig.send(a, write(2, 0, 1), &BLOCK);
        let running = rig.job();
        let (header, data) = reserve_out(2, action, 20, 10);
        rig.send(b, header, &data);
        rig.send(a, write(3, 1, 1), &BLOCK);
        let record = rig.job();
        assert_eq!((rig.statuses(a), rig.statuses(b)), (vec![], vec![]));
        rig.finish(record);
        assert_eq!((rig.statuses(a), rig.statuses(b)), (vec![(3, fate)], vec![]));
        rig.finish(running);
        assert_eq!((rig.statuses(a), rig.statuses(b)), (vec![(2, GOOD)], vec![(2, GOOD)]));
        rig.send(a, write(4, 0, 1), &BLOCK);
        rig.send(a, write(5, 0, 1), &BLOCK);
        assert_eq!(rig.statuses(a)[1], (5, CONFLICT));
        assert!(rig.jobs().is_empty());
    }
}

#[test]
fn a_registration_whose_record_fails_has_no_effect() {
    let mut rig = Rig::new();
    let a = rig.open("a", "");
    let (header, data) = reserve_out(1, 0, 0, 10);
    rig.send(a, header, &data);
    let record = rig.job();
    rig.target.finish(record, Err(Sense::TRY_AGAIN.into()));
    let (header, data) = reserve_out(2, 1, 10, 0);
    rig.send(a, header, &data);
    assert_eq!(rig.statuses(a), [(1, CHECK_CONDITION), (2, CONFLICT)]);
}

#[test]
fn a_replacing_login_waits_for_the_old_sessions_writes() {
    let mut rig = Rig::new();
    let old = rig.open("a", "");
    rig.send(old, write(1, 0, 1), &BLOCK);
    let running = rig.job();
    let new = rig.join("a", 1, "");
    assert!(!rig.is_connected(old) && rig.output(new).is_empty());
    rig.finish(running);
    assert_eq!(rig.opcodes(new), [opcode::LOGIN_RESPONSE]);
}

#[test]
fn after_a_login_under_a_new_isid_the_old_session_starts_nothing_until_it_answers_a_nop() {
    for is_in_use in [true, false] {
        let mut rig = Rig::new();
        let old = rig.open("a", "");
        rig.send(old, write(1, 0, 1), &BLOCK);
        let running = rig.job();
        rig.wait_ms(1000);
        let early_ping = rig.output(old).remove(0).header.get(field::TRANSFER_TAG);
        rig.wait_ms(1);
        let new = rig.join("a", 2, "");
        assert!(rig.output(new).is_empty());
        rig.finish(running);
        assert_eq!(rig.opcodes(new), [opcode::LOGIN_RESPONSE]);

        // Delayed input keeps arriving, including the answer to a NOP from before the login.
        for tag in 2..7 {
            assert!(rig.is_connected(old) && rig.jobs().is_empty());
            let answer = Header::new(opcode::NOP_OUT | IMMEDIATE, FINAL, NO_TAG);
            rig.send(old, answer.with(field::TRANSFER_TAG, early_ping), &[]);
            rig.send(old, write(tag, 0, 1), &BLOCK);
            if is_in_use && tag == 5 {
                rig.answer_pings(old);
                break;
            }
            rig.answer_pings(new);
            rig.wait_ms(1000);
        }
        assert_eq!(
            (rig.jobs().len(), rig.is_connected(old)),
            (if is_in_use { 4 } else { 0 }, is_in_use)
        );
    }
}

#[test]
fn a_write_on_a_path_that_has_fallen_behind_waits_for_proof_that_the_path_is_in_use() {
    for is_in_use in [true, false] {
        let mut rig = Rig::new();
        let lagging = rig.open("a", "");
        let other = rig.join("a", 2, "");
        rig.answer_pings(lagging);
        let trickle = |rig: &mut Rig, seconds| {
            for _ in 0..seconds {
                rig.wait_ms(1000);
                rig.send(lagging, command(1, SIMPLE, 0, &[0]), &[]);
                rig.answer_pings(other);
            }
        };
        trickle(&mut rig, 5);
        rig.send(lagging, write(2, 0, 1), &BLOCK);
        assert!(rig.jobs().is_empty());
        if is_in_use {
            rig.answer_pings(lagging);
        } else {
            trickle(&mut rig, 26);
        }
        assert_eq!((rig.jobs().len(), rig.is_connected(lagging)), (is_in_use.into(), is_in_use));
    }
}

#[test]
fn an_ordered_command_runs_alone() {
    let mut rig = Rig::new();
    let a = rig.open("a", "");
    for (tag, flags) in [(1, WRITES), (2, WRITES + 1), (3, WRITES)] {
        rig.send(a, transfer(0x2a, flags, tag, tag, 1), &BLOCK);
    }
    for tag in 1..=3 {
        let running = rig.job();
        rig.finish(running);
        assert_eq!(rig.statuses(a), [(tag, GOOD)]);
    }
}

#[test]
fn the_window_and_the_buffers_bound_a_session_that_reads_no_responses() {
    let mut rig = Rig::new();
    let a = rig.open("a", "MaxRecvDataSegmentLength=262144");
    for tag in 0..2 * WINDOW {
        rig.send(a, read(tag, 0, 8192), &[]);
    }
    let mut rounds = 0;
    loop {
        rig.finish_all();
        let link = rig.target.link(a).expect("connected");
        let bytes = link.unsent_bytes();
        assert!(bytes < 33 << 20);
        if bytes == 0 {
            break;
        }
        link.unsent();
        link.advance(bytes);
        rig.target.advance();
        rounds += 1;
    }
    assert_eq!((rounds, rig.target.status().sessions[0].read_bytes), (16, u64::from(WINDOW) << 22));
}

#[test]
fn a_session_that_reads_no_responses_does_not_hold_up_other_writers() {
    let mut rig = Rig::new();
    let a = rig.open("a", "MaxRecvDataSegmentLength=262144");
    for tag in 0..16 {
        rig.send(a, read(tag, 0, 8192), &[]);
    }
    rig.finish_all();
    rig.send(a, write(16, 0, 1), &[]);
    for _ in 0..31 {
        assert!(rig.is_connected(a));
        rig.wait_ms(1000);
        let ping = Header::new(opcode::NOP_OUT | IMMEDIATE, FINAL, NO_TAG);
        rig.send(a, ping.with(field::TRANSFER_TAG, NO_TAG), &[]);
    }
    assert!(!rig.is_connected(a));
    let b = rig.open("b", "");
    rig.send(b, write(1, 0, 1), &[7; 512]);
    assert_eq!(rig.jobs().len(), 1);
}

#[test]
fn a_session_that_reads_no_answers_to_its_pings_is_closed() {
    let mut rig = Rig::new();
    let [a, b] = ["a", "b"].map(|name| rig.open(name, "MaxRecvDataSegmentLength=262144"));
    let data = vec![0; 256 << 10];
    for _ in 0..200 {
        rig.send(a, Header::new(opcode::NOP_OUT | IMMEDIATE, FINAL, 1), &data);
    }
    assert!(!rig.is_connected(a) && rig.is_connected(b));
}

#[test]
fn a_full_target_refuses_new_sessions_but_replaces_old_ones() {
    let mut rig = Rig::new();
    for index in 0..SESSIONS_MAX {
        rig.join(&index.to_string(), 1, "");
    }
    let statuses = ["new", "0"].map(|name| {
        let id = rig.join(name, 1, "");
        rig.output(id)[0].header.get(field::LOGIN_STATUS) >> 16
    });
    assert_eq!(statuses, [0x0302, 0]);
}
