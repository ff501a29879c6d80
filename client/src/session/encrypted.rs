//! Turns operations on an encrypted volume into operations on its stored bytes.

use std::sync::Arc;

use bytes::Bytes;
use tidewater_proto::geometry::{BLOCK_BYTES, SECTOR_BYTES};

use crate::{
    device::{Io, IoDone},
    error::{BlockError, Kind},
    keys::Xts,
    offload::Offload,
};

/// Attempts of a compare-and-write whose block other writers keep rewriting with the expected contents.
const COMPARISONS_MAX: u32 = 8;

type IoResult = Result<IoDone, BlockError>;

/// Runs a valid operation through `submit`, which sees only ciphertext.
pub(super) async fn run<F: Future<Output = IoResult>>(
    xts: &Arc<Xts>,
    offload: &Offload,
    io: Io,
    submit: impl Fn(Io) -> F,
) -> IoResult {
    let transform = async |apply: fn(&Xts, u64, &[u8]) -> Vec<u8>, offset: u64, data: Bytes| {
        let Some(threads) = offload.checksum_threads(data.len()) else {
            return Bytes::from(apply(xts, offset, &data));
        };
        let xts = Arc::clone(xts);
        threads.compute(move || apply(&xts, offset, &data)).await.into()
    };
    match io {
        Io::Read { offset, .. } => match submit(io).await? {
            IoDone::Data(stored) => Ok(IoDone::Data(transform(Xts::decrypt, offset, stored).await)),
            other => Ok(other),
        },
        Io::Write { offset, data, fua } => {
            let data = transform(Xts::encrypt, offset, data).await;
            submit(Io::Write { offset, data, fua }).await
        }
        Io::CompareWrite { offset, expect, data } => {
            Box::pin(compare(xts, offset, &expect, &data, &submit)).await
        }
        Io::WriteZeroes { .. } | Io::Flush | Io::Extents { .. } => submit(io).await,
    }
}

/// A sector of zeroes has two stored forms, so a block that is expected to contain one must first be read.
async fn compare<F: Future<Output = IoResult>>(
    xts: &Xts,
    offset: u64,
    expect: &[u8],
    data: &[u8],
    submit: impl Fn(Io) -> F,
) -> IoResult {
    let data = Bytes::from(xts.encrypt(offset, data));
    let swap = |expect| submit(Io::CompareWrite { offset, expect, data: data.clone() });
    if expect.chunks(SECTOR_BYTES as usize).all(|sector| sector.iter().any(|&byte| byte != 0)) {
        return swap(xts.encrypt(offset, expect).into()).await;
    }
    for _ in 0..COMPARISONS_MAX {
        let stored = match submit(Io::Read { offset, len: BLOCK_BYTES as u32 }).await {
            Ok(IoDone::Data(stored)) if xts.decrypt(offset, &stored) == expect => stored,
            Ok(_) => return Ok(IoDone::Differs),
            Err(error) => return Err(BlockError::refused(error.kind, offset, BLOCK_BYTES)),
        };
        if swap(stored).await? == IoDone::Done {
            return Ok(IoDone::Done);
        }
    }
    Err(BlockError::refused(Kind::Contended, offset, BLOCK_BYTES))
}
