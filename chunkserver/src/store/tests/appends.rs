//! Which thread writes a journal record.

use tidewater_proto::{geometry::BLOCK_BYTES, ids::Sequence};

use super::{
    driver::World,
    real::{REPLICA, entry, segment},
};
use crate::store::{Backends, Completion, Execution, Record, ShardStore, Store};

#[test]
fn the_shard_writes_an_instant_journal_itself_beside_readers() {
    // A simulated disk takes no time.
    let mut world = World::new();
    world.shape.file_bytes = 2 << 20;
    let (config, backends) = world.backends();
    let backends = Backends { crew: Execution::Threads, ..backends };
    let store = Store::open_on(config, &World::identity(), backends).expect("opens");
    let (mut shard, _) = ShardStore::open(&store, 0).expect("opens");
    shard.create(REPLICA, segment()).expect("created");
    for sequence in 1..=200 {
        // The first appends show that the disk is instant.
        if sequence > 20 {
            shard.reads.note_client_read(shard.journal.last_ticket());
        }
        let ticket = shard.append(Record::Entry {
            replica: REPLICA,
            segment: segment(),
            entry: entry(sequence, 0, BLOCK_BYTES),
            commit: Sequence(0),
            slot: None,
            block: 0,
        });
        let mut done = Vec::new();
        shard.poll(&mut done);
        assert!(
            matches!(done[..], [Completion::Durable(durable)] if durable == ticket),
            "append {sequence} was left to the journal's thread: {done:?}"
        );
    }
}
