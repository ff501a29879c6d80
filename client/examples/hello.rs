//! Creates a volume, writes to it and reads the data back. A key file as the argument encrypts the volume.

use tidewater_client::{
    CreateOptions, Error, MetaCode, Open,
    blocking::Cluster,
    keys::{Secret, SecretKind},
};

fn main() -> Result<(), Error> {
    let (mut create, mut open) = (CreateOptions::default(), Open::exclusive());
    if let Some(key_file) = std::env::args_os().nth(1) {
        let secret = Secret::read(SecretKind::KeyFile, key_file.as_ref())?;
        (create, open) = (create.encrypted(secret.clone()), open.secret(secret));
    }
    let hello = Cluster::from_env()?.volume("hello");
    match hello.create_with(1 << 30, create) {
        Ok(()) => println!("created volume hello"),
        Err(error) if error.code() == Some(MetaCode::Exists) => {
            println!("volume hello already exists");
        }
        Err(error) => return Err(error),
    }

    let volume = hello.open(open)?;
    volume.write_from(0, b"hello, tidewater")?;
    volume.flush()?;
    let mut back = [0; 16];
    volume.read_into(0, &mut back)?;
    println!("read {:?}", String::from_utf8_lossy(&back));
    Ok(volume.close()?)
}
