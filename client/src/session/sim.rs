//! An in-memory implementation of [`Dial`] for tests.

use std::{cell::RefCell, collections::BTreeMap, io, net::SocketAddr, rc::Rc};

use tidewater_proto::{frame::Frame, link::LinkError};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::dial::{Dial, FrameSink, FrameSource};

/// One peer's receiving and sending halves of a connection.
pub(crate) type SimConnection = (SimReader, SimSender);

/// A simulated network: listeners by address. Clones share the network.
#[derive(Clone, Default)]
pub(crate) struct SimNet(Rc<RefCell<BTreeMap<SocketAddr, UnboundedSender<SimConnection>>>>);

/// The receiving half. Like a real [`FrameSender`](tidewater_proto::link::FrameSender)'s queue, the channel
/// is unbounded; senders limit their own in-flight data.
pub(crate) struct SimReader(UnboundedReceiver<Frame>);

/// The sending half; holds `None` once closed.
#[derive(Clone)]
pub(crate) struct SimSender(Rc<RefCell<Option<UnboundedSender<Frame>>>>);

fn one_way() -> (SimSender, SimReader) {
    let (sender, receiver) = unbounded_channel();
    (SimSender(Rc::new(RefCell::new(Some(sender)))), SimReader(receiver))
}

impl SimNet {
    /// Listens on `address` until the returned receiver is dropped.
    pub(crate) fn listen(&self, address: SocketAddr) -> UnboundedReceiver<SimConnection> {
        let (sender, receiver) = unbounded_channel();
        self.0.borrow_mut().insert(address, sender);
        receiver
    }
}

impl Dial for SimNet {
    type Reader = SimReader;
    type Sender = SimSender;

    async fn dial(&self, address: SocketAddr) -> Result<SimConnection, LinkError> {
        let refused = || LinkError::Io(io::ErrorKind::ConnectionRefused.into());
        let (near_sender, far_reader) = one_way();
        let (far_sender, near_reader) = one_way();
        let listeners = self.0.borrow();
        let listener = listeners.get(&address).ok_or_else(refused)?;
        listener.send((far_reader, far_sender)).map_err(|_| refused())?;
        Ok((near_reader, near_sender))
    }
}

impl FrameSource for SimReader {
    async fn next(&mut self) -> Result<Option<Frame>, LinkError> {
        Ok(self.0.recv().await)
    }
}

impl FrameSink for SimSender {
    fn send(&self, frame: &Frame) {
        if let Some(sender) = &*self.0.borrow() {
            // If the peer has closed the connection, the reader reports it.
            drop(sender.send(frame.clone()));
        }
    }

    fn is_local(&self) -> bool {
        true
    }

    fn end(&self) {
        self.0.borrow_mut().take();
    }
}
