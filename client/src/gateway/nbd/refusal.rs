//! Tells a client why the gateway does not serve it.

use std::time::Duration;

use tidewater_proto::tls::Transport;
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};

use crate::nbd::{handshake, starttls::OptionHeader};

const REFUSAL_MAX: Duration = Duration::from_secs(1);

/// Answers each option with an error, because clients ignore the failure of the options that precede `NBD_OPT_GO`.
pub(super) async fn reject(mut socket: impl Transport, why: &str) {
    let replied = async {
        socket.write_all(&handshake::greeting()).await?;
        let _flags = socket.read_u32().await?;
        let mut header = OptionHeader::default();
        loop {
            socket.read_exact(&mut header).await?;
            let Some((data_bytes, reply)) = handshake::refusal(&header, why) else {
                return io::Result::Ok(());
            };
            io::copy(&mut (&mut socket).take(data_bytes), &mut io::sink()).await?;
            socket.write_all(&reply).await?;
        }
    };
    // The client may already have left.
    drop(timeout(REFUSAL_MAX, replied).await);
}
