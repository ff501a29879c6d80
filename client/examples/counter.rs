//! Uses compare-and-write to increment a counter that several processes share in one block of a volume.

use bytes::Bytes;
use tidewater_client::{Error, Open, blocking::Cluster};

fn main() -> Result<(), Error> {
    let disk = Cluster::from_env()?.open("hello", Open::shared())?;
    for _ in 0..100 {
        loop {
            let old = disk.read_at(0, 4096)?;
            let (head, _) = old.split_first_chunk().expect("4,096 bytes");
            let count = u64::from_le_bytes(*head).wrapping_add(1);
            let mut new = old.to_vec();
            new[..8].copy_from_slice(&count.to_le_bytes());
            if disk.compare_and_write(0, old, Bytes::from(new))? {
                println!("{count}");
                break;
            }
        }
    }
    disk.close()?;
    Ok(())
}
