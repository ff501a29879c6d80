//! Generates the gRPC types from every file in `proto/`, without protoc.

use prost_build::{Config, Service, ServiceGenerator};

/// Released services that have gained methods. Their server traits get default methods, which return
/// `UNIMPLEMENTED`, so that implementations written for a release still compile. A service with a streaming reply
/// cannot be listed, because default methods change the type of the stream.
const EXTENDED: [&str; 1] = ["Attachments"];

struct Services;

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, code: &mut String) {
        let is_extended = EXTENDED.contains(&service.name.as_str());
        let builder = tonic_prost_build::configure().generate_default_stubs(is_extended);
        let mut generator = builder.service_generator();
        generator.generate(service, code);
        generator.finalize(code);
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut sources = Vec::new();
    for entry in std::fs::read_dir("proto")? {
        sources.push(entry?.path());
    }
    sources.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    sources.sort();
    let files = protox::compile(sources, ["proto"])?;
    Config::new().bytes(["."]).service_generator(Box::new(Services)).compile_fds(files)?;
    println!("cargo:rerun-if-changed=proto");
    Ok(())
}
