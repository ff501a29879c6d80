//! Malformed rings and messages, which must affect only their own device.

use proptest::{collection::vec, prelude::*, sample::select};

use super::{
    DISK_BYTES,
    driver::{
        AVAILABLE, BUFFERS, Descriptor, Driver, MEMORY_BYTES, QUEUE_SIZE, disk, header, settle,
        shared_file, signals, spawn_back_end, words,
    },
    run,
};
use crate::{
    device::MemDevice,
    gateway::vhost::{
        block::{READ, WRITE},
        connection::Ended,
        message::{Message, kind},
        ring::{HAS_NEXT, IS_INDIRECT, IS_WRITABLE},
    },
};

/// The guest address of an indirect table.
const TABLE: u64 = 0x3000;

async fn start() -> Driver {
    Driver::start(disk(MemDevice::new(DISK_BYTES)), 0).await
}

async fn assert_works(driver: &mut Driver) {
    driver.submit(0, WRITE, 1, &[7; 512], 0);
    assert_eq!(driver.answers().await, [(0, 0)]);
    driver.submit(1, READ, 1, &[], 512);
    assert_eq!(driver.answers().await, [(1, 0)]);
    assert_eq!(driver.read(Driver::pages(1)[1], 512), [7; 512]);
}

async fn assert_works_after_reset(driver: &mut Driver) {
    driver.call(kind::GET_VRING_BASE, &[0], None).await;
    driver.reset(0).await;
    assert_works(driver).await;
}

#[test]
fn each_malformed_ring_breaks_its_queue_until_a_reset() {
    let request = (BUFFERS, 16, HAS_NEXT, 1);
    let status = (BUFFERS + 16, 1, IS_WRITABLE, 0);
    let cases: [(&str, &[Descriptor], &[u16]); 11] = [
        ("loop", &[(BUFFERS, 16, HAS_NEXT, 0)], &[0]),
        ("head", &[request, status], &[QUEUE_SIZE]),
        ("available index", &[request, status], &[0; QUEUE_SIZE as usize + 1]),
        ("next", &[(BUFFERS, 16, HAS_NEXT, QUEUE_SIZE)], &[0]),
        ("no status", &[(BUFFERS, 16, 0, 0)], &[0]),
        ("short header", &[(BUFFERS, 15, HAS_NEXT, 1), status], &[0]),
        ("order", &[(BUFFERS, 1, IS_WRITABLE | HAS_NEXT, 1), (BUFFERS, 16, 0, 0)], &[0]),
        ("unmapped header", &[(MEMORY_BYTES - 8, 16, HAS_NEXT, 1), status], &[0]),
        ("unmapped status", &[request, (MEMORY_BYTES, 1, IS_WRITABLE, 0)], &[0]),
        ("overflow", &[request, (u64::MAX, 2, IS_WRITABLE, 0)], &[0]),
        ("nested table", &[(0, 16, IS_INDIRECT, 0)], &[0]),
    ];
    run(async {
        let mut driver = start().await;
        let mut neighbour = start().await;
        for (name, descriptors, heads) in cases {
            driver.write_descriptors(0, descriptors);
            driver.offer(heads);
            assert_eq!((driver.used().await, signals(&driver.error)), (vec![], 1), "{name}");
            assert_works(&mut neighbour).await;
            assert_works_after_reset(&mut driver).await;
        }
    });
}

#[test]
fn a_stalled_front_end_delays_no_other() {
    run(async {
        let [(halfway, _), (deaf, ended)] =
            [(); 2].map(|()| spawn_back_end(disk(MemDevice::new(DISK_BYTES))));
        rustix::io::write(&halfway.file, &[1, 0, 0, 0, 1]).unwrap();
        let mut driver = start().await;
        // This front end never reads its replies.
        while !ended.is_finished() {
            while (Message { kind: kind::GET_FEATURES, ..Message::default() })
                .send(&deaf.file)
                .is_ok()
            {}
            assert_works(&mut driver).await;
        }
        assert!(matches!(ended.await, Ok(Ended::Fault(_))));
    });
}

fn descriptor() -> impl Strategy<Value = Descriptor> {
    let edges = vec![0, AVAILABLE, TABLE, MEMORY_BYTES - 8, MEMORY_BYTES, u64::MAX - 8];
    let address = prop_oneof![4 => Just(BUFFERS), 2 => select(edges), 1 => 0..MEMORY_BYTES];
    let len = prop_oneof![4 => select(vec![0, 1, 16, 17, 32, 512, 513, 528, u32::MAX]), 1 => any::<u32>()];
    (address, len, 0..8_u16, prop_oneof![9 => 0..8_u16, 1 => any::<u16>()])
}

/// Splits a buffer at `cuts` into descriptors that do not yet link to each other.
fn split(address: u64, len: u32, cuts: &[u32], flags: u16) -> Vec<Descriptor> {
    let mut ends: Vec<_> = cuts.iter().map(|cut| cut % len).chain([0, len]).collect();
    ends.sort_unstable();
    ends.windows(2)
        .map(|ends| (address + u64::from(ends[0]), ends[1] - ends[0], flags, 0))
        .collect()
}

proptest! {
    #[test]
    fn random_rings_never_harm_the_back_end(
        direct in vec(descriptor(), 8),
        indirect in vec(descriptor(), 8),
        heads in vec(prop_oneof![9 => 0..8_u16, 1 => any::<u16>()], 1..6),
        (request, sector) in (0..16_u32, prop_oneof![0..4096_u64, any::<u64>()]),
    ) {
        run(async {
            let mut driver = start().await;
            driver.write(BUFFERS, &header(request, sector));
            driver.write_descriptors(0, &direct);
            driver.write_descriptors(TABLE, &indirect);
            driver.offer(&heads);
            settle().await;
            assert_works_after_reset(&mut driver).await;
        });
    }

    #[test]
    fn a_request_may_be_split_at_any_byte(cuts in vec(any::<u32>(), 0..12), is_indirect: bool, seed: u8) {
        run(async {
            let (mut driver, output) = (start().await, BUFFERS + 8192);
            let data: Vec<_> = (0..1024_u32).map(|at| (at % 251) as u8 ^ seed).collect();
            for (request, input, expected) in [(WRITE, &data[..], &[][..]), (READ, &[], &data)] {
                let (input, expected) = ([&header(request, 5), input].concat(), [expected, &[0]].concat());
                driver.write(BUFFERS, &input);
                driver.write(output, &vec![0xff; expected.len() + 1]);
                let mut chain = split(BUFFERS, input.len() as u32, &cuts, 0);
                chain.extend(split(output, expected.len() as u32, &cuts, IS_WRITABLE));
                for next in 1..chain.len() {
                    chain[next - 1].2 |= HAS_NEXT;
                    chain[next - 1].3 = next as u16;
                }
                driver.write_descriptors(0, &[(TABLE, 16 * chain.len() as u32, IS_INDIRECT, 0)]);
                driver.write_descriptors(if is_indirect { TABLE } else { 0 }, &chain);
                driver.offer(&[0]);
                assert_eq!(driver.used().await, [0]);
                assert_eq!(driver.read(output, expected.len() + 1), [&expected[..], &[0xff]].concat());
            }
        });
    }

    #[test]
    fn random_messages_end_at_most_their_connection(
        messages in vec((0..40_u32, vec(prop_oneof![select(vec![0, 1, 4096, 1 << 32, u64::MAX]), any::<u64>()], 0..6), any::<bool>()), 1..4),
    ) {
        run(async {
            let driver = start().await;
            for (kind, fields, has_file) in messages {
                let files = Vec::from_iter(has_file.then(|| shared_file(4096).0));
                Message { kind, flags: 0, payload: words(&fields), files }.send(&driver.socket.file).unwrap();
            }
            driver.submit(0, READ, 0, &[], 512);
            settle().await;
            drop(driver.socket);
            driver.back_end.await.expect("no panic");
        });
    }
}
