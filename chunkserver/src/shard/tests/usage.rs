//! Accounting of client requests and connections.

use std::rc::Rc;

use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::BLOCK_BYTES,
    ids::{OpId, SessionId, VolumeId},
    peer::{Action, Request},
    rpc,
};

use super::net::{Net, SEGMENT, extent};
use crate::shard::{Outlet, SimOutlet, User};

/// The connection of a client that does not read its answers.
struct Clogged;

impl Outlet for Clogged {
    fn send(&self, _: &Frame) {}

    fn queued_bytes(&self) -> usize {
        usize::MAX
    }

    fn close(&self) {}
}

#[test]
fn open_requests_of_a_disconnected_client_are_freed() {
    let mut net = Net::new(&[64 << 20], 0);
    let epoch = net.record.epoch;
    let token = net.record.token;
    let ask = |net: &mut Net, number| {
        let extent = extent(0, BLOCK_BYTES);
        let data = Payload::new(extent, vec![1; BLOCK_BYTES as usize].into());
        let action = Action::Write { extent, data };
        let op = OpId { session: SessionId(1), number };
        let request = Request { segment: SEGMENT, epoch, token, op, lowest_open: 1, action };
        let outlet = Rc::new(SimOutlet::default());
        let who = rpc::HelloClient { session: number, ..Default::default() };
        let client = net.shard(1).client_connected(&who, outlet);
        assert!(net.shard(1).client_frame(&client, Frame::Request { id: 1, request }));
        client
    };
    // Nothing is delivered, so nothing is committed.
    let [gone, _stays] = [1, 2].map(|number| ask(&mut net, number));
    assert_eq!(net.shard(1).open.len(), 2);
    net.shard(1).client_gone(&gone);
    assert_eq!(net.shard(1).open.len(), 1);
}

/// A compare-and-write delayed on an old connection must not run after its retry has reported a mismatch.
#[test]
fn requests_on_a_superseded_connection_of_a_session_are_rejected() {
    let mut net = Net::new(&[64 << 20], 0);
    let read = Request {
        segment: SEGMENT,
        epoch: net.record.epoch,
        token: net.record.token,
        op: OpId { session: SessionId(7), number: 1 },
        lowest_open: 1,
        action: Action::Read { extent: extent(0, BLOCK_BYTES) },
    };
    let ask = |id| Frame::Request { id, request: read.clone() };
    let who = |session| rpc::HelloClient { session, ..Default::default() };
    let shard = net.shard(1);
    let [first, other, second] = [7, 8, 7]
        .map(|session| shard.client_connected(&who(session), Rc::new(SimOutlet::default())));
    assert!(shard.client_frame(&first, ask(1)), "the other may have been given up at once");
    assert!(shard.client_frame(&other, ask(2)) && shard.client_frame(&second, ask(3)));
    assert!(!shard.client_frame(&first, ask(4)));
    shard.client_gone(&second);
    assert!(!shard.client_frame(&first, ask(5)), "it is not the newest again");

    let [writer, reader] = ["program:writer", "program:reader"].map(|name| {
        shard.named_client_connected(name.to_owned(), &who(9), Rc::new(SimOutlet::default()))
    });
    assert!(shard.client_frame(&reader, ask(6)));
    assert!(shard.client_frame(&writer, ask(7)), "another certificate cannot claim its session");
}

#[test]
fn a_request_refused_before_processing_is_still_counted_for_its_user() {
    let mut net = Net::new(&[64 << 20], 0);
    let epoch = net.record.epoch;
    let token = net.record.token;
    let block = extent(0, BLOCK_BYTES);
    let spoilt = Payload::new(extent(0, BLOCK_BYTES / 2), vec![1; BLOCK_BYTES as usize / 2].into());
    let outlets: [Rc<dyn Outlet>; 2] = [Rc::new(SimOutlet::default()), Rc::new(Clogged)];
    for outlet in outlets {
        let action = Action::Write { extent: block, data: spoilt.clone() };
        let op = OpId { session: SessionId(1), number: 1 };
        let request = Request { segment: SEGMENT, epoch, token, op, lowest_open: 1, action };
        let who = rpc::HelloClient { program: "p".to_owned(), volume: 3, ..Default::default() };
        let client = net.shard(1).client_connected(&who, outlet);
        assert!(net.shard(1).client_frame(&client, Frame::Request { id: 1, request }));
    }
    let counts = net.shard(1).local.counters.usage.counts();
    let user = User { program: "p".to_owned(), volume: VolumeId(3) };
    assert_eq!((counts[&user].refused, counts[&user].writes.ops), (2, 0));
}
