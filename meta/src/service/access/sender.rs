//! Attaches the sender of a connection, with its certificates, to each of its requests.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use tidewater_proto::tls::{Caller, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// The origin of a request.
#[derive(Clone)]
pub(crate) struct Sender {
    pub(super) caller: Caller,
    /// The caller's certificate and its intermediate CAs, in DER. Empty in plaintext.
    pub(super) chain: Arc<[Bytes]>,
}

/// An accepted connection. tonic puts its [`Sender`] in the extensions of its requests.
pub(crate) struct Accepted(pub(crate) Stream);

impl Connected for Accepted {
    type ConnectInfo = Sender;

    fn connect_info(&self) -> Sender {
        let chain = self.0.peer_chain().iter().map(|link| Bytes::copy_from_slice(&link.der));
        Sender { caller: self.0.caller(), chain: chain.collect() }
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
