//! Clones a snapshot, and shows that later writes to the original do not reach the clone.

use tidewater_client::{BlockDeviceExt as _, Cluster, Error, Open};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let cluster = Cluster::from_env().await?;
    let original = cluster.volume("original");
    original.create(1 << 30).await?;

    // An expiring attachment ends by itself if the program exits before `close`.
    let disk = cluster.volume("original").open(Open::exclusive().expiring()).await?;
    disk.write_at(0, vec![1; 4096]).await?;
    original.snapshot("first").await?;
    disk.write_at(0, vec![2; 4096]).await?;
    disk.close().await?;

    let clone = original.clone_to("first", "clone").await?;
    let disk = clone.open(Open::read_only().expiring()).await?;
    println!("the clone starts with {}", disk.read_at(0, 4096).await?[0]);
    Ok(disk.close().await?)
}
