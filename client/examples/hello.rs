//! Creates a volume, writes to it and reads the data back. Set `TIDEWATER_ENDPOINT` to the meta node
//! addresses.

use tidewater_client::{BlockDeviceExt as _, Cluster, Error, MetaCode, Open};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let hello = Cluster::from_env().await?.volume("hello");
    match hello.create(1 << 30).await {
        Ok(()) => println!("created volume hello"),
        Err(error) if error.code() == Some(MetaCode::Exists) => {
            println!("volume hello already exists");
        }
        Err(error) => return Err(error),
    }
    let volume = hello.open(Open::exclusive()).await?;
    volume.write_at(0, "hello, tidewater".repeat(32)).await?;
    volume.flush().await?;
    let back = volume.read_at(0, 512).await?;
    println!("read {:?}", String::from_utf8_lossy(&back[..16]));
    volume.close().await?;
    Ok(())
}
