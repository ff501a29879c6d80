//! MODE SENSE. No parameter can be changed.

use bytes::BufMut as _;

use super::{BLOCK_BYTES, Sense};

/// Reports no write cache, because every write is durable before its status is sent.
const CACHING: &[u8] = &[0x08, 18, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// Reports that commands may be reordered, that those aborted by another initiator get a status, and no limit on being busy.
const CONTROL: &[u8] = &[0x0a, 10, 0, 0x10, 0, 0x40, 0, 0, 0xff, 0xff, 0, 0];

const ALL_PAGES: u8 = 0x3f;
const ALL_SUBPAGES: u8 = 0xff;
const CHANGEABLE: u8 = 1;
const SAVED: u8 = 3;
const ACCEPTS_FUA: u8 = 0x10;

/// Answers MODE SENSE (6) or (10). `page` includes the page control bits. With `size_bytes`, a block descriptor is included.
pub(super) fn sense(
    is_long: bool,
    size_bytes: Option<u64>,
    page: u8,
    subpage: u8,
) -> Result<Vec<u8>, Sense> {
    let control = page >> 6;
    if control == SAVED {
        return Err(Sense::NO_SAVED_PAGES);
    }
    if subpage != 0 && subpage != ALL_SUBPAGES {
        return Err(Sense::invalid_field(3));
    }
    let mut body = Vec::new();
    if let Some(size_bytes) = size_bytes {
        body.put_u32((size_bytes / BLOCK_BYTES).try_into().unwrap_or(u32::MAX));
        body.put_u32(BLOCK_BYTES as u32);
    }
    let descriptor_bytes = body.len() as u8;
    for values in [CACHING, CONTROL] {
        if [ALL_PAGES, values[0]].contains(&(page & ALL_PAGES)) {
            body.put_slice(&values[..2]);
            body.extend(
                values[2..].iter().map(|&value| if control == CHANGEABLE { 0 } else { value }),
            );
        }
    }
    let body_bytes = body.len() as u8;
    if body_bytes == descriptor_bytes {
        return Err(Sense::invalid_field(2));
    }
    let header: &[u8] = if is_long {
        &[0, body_bytes + 6, 0, ACCEPTS_FUA, 0, 0, 0, descriptor_bytes]
    } else {
        &[body_bytes + 3, 0, ACCEPTS_FUA, descriptor_bytes]
    };
    Ok([header, &body].concat())
}
