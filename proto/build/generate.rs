//! Generates the gRPC types from every file in `proto/`, without protoc.

use std::{cell::RefCell, env, fs, path::PathBuf, rc::Rc};

use prost_build::{Config, Method, Service, ServiceGenerator};
use syn::{Arm, ExprLit, Ident, ImplItemFn, Item, Lit, Pat, parse_quote, visit_mut::VisitMut};

const SERDE: &str = "#[derive(serde::Serialize, serde::Deserialize)]";

/// Types that are also stored as JSON, and their attributes.
const STORED: [(&str, &str); 19] = [
    (".tidewater.v1.ClusterSettings", SERDE),
    (".tidewater.v1.ClusterSettings", "#[serde(default)]"),
    (".tidewater.v1.SettingsContents", SERDE),
    (".tidewater.v1.SettingsContents", "#[serde(default)]"),
    (".tidewater.v1.ListedVolume", SERDE),
    (".tidewater.v1.ListedVolume", "#[serde(default)]"),
    (".tidewater.v1.Setting", SERDE),
    (".tidewater.v1.Setting", "#[serde(default)]"),
    (".tidewater.v1.ListedCertificate", SERDE),
    (".tidewater.v1.ListedCertificate", "#[serde(default)]"),
    (".tidewater.v1.KeepRules", SERDE),
    (".tidewater.v1.KeepRules", "#[serde(default)]"),
    (".tidewater.v1.PolicySettings", SERDE),
    (".tidewater.v1.PolicySettings", "#[serde(default)]"),
    (".tidewater.v1.KeySlots", SERDE),
    (".tidewater.v1.VolumeKeys", SERDE),
    (".tidewater.v1.LimitSetting", SERDE),
    (".tidewater.v1.LimitSetting", r#"#[serde(rename_all = "kebab-case")]"#),
    // The meta node has its own serializer, which omits some unset fields.
    (".tidewater.v1.VolumeLimits", "#[derive(serde::Deserialize)]"),
];

/// Adds each client to the code of the messages, and collects the servers separately.
struct Services {
    servers: Rc<RefCell<String>>,
}

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, code: &mut String) {
        let mut generator = tonic_prost_build::configure().service_generator();
        let mut generated = String::new();
        generator.generate(service.clone(), &mut generated);
        generator.finalize(&mut generated);

        let mut file = syn::parse_file(&generated).expect("tonic generates valid Rust");
        let name = format!("{}.{}", service.package, service.proto_name);
        for method in service.methods.iter().filter(|m| !m.client_streaming && !m.server_streaming)
        {
            let path = format!("/{name}/{}", method.proto_name);
            let mut unary = Unary { method, path: &path, replaced: 0 };
            unary.visit_file_mut(&mut file);
            assert_eq!(unary.replaced, 2, "expected one client method and one route for {path}");
        }
        let is_server =
            |item: &Item| matches!(item, Item::Mod(m) if m.ident.to_string().ends_with("_server"));
        let (servers, clients) = file.items.into_iter().partition(is_server);
        let print =
            |items| prettyplease::unparse(&syn::File { shebang: None, attrs: Vec::new(), items });
        self.servers.borrow_mut().push_str(&print(servers));
        code.push_str(&print(clients));
    }
}

/// Rewrites the generated client method and server route of one unary RPC to call `src/net/unary.rs`.
struct Unary<'a> {
    method: &'a Method,
    path: &'a str,
    replaced: usize,
}

impl VisitMut for Unary<'_> {
    fn visit_impl_item_fn_mut(&mut self, function: &mut ImplItemFn) {
        if function.sig.ident != self.method.name {
            return self.visit_block_mut(&mut function.block);
        }
        let path = self.path;
        function.block = parse_quote!({
            let request = crate::net::unary::encode_request(request.into_request());
            crate::net::unary::decode_reply(crate::net::unary::call(&mut self.inner, #path, request).await)
        });
        self.replaced += 1;
    }

    fn visit_arm_mut(&mut self, arm: &mut Arm) {
        let Pat::Lit(ExprLit { lit: Lit::Str(route), .. }) = &arm.pat else { return };
        if route.value() != self.path {
            return;
        }
        let method: Ident = syn::parse_str(&self.method.name).expect("prost escapes keywords");
        arm.body = parse_quote!({
            crate::net::unary::serve(
                (self.accept_compression_encodings, self.send_compression_encodings),
                (self.max_decoding_message_size, self.max_encoding_message_size),
                &self.inner,
                req,
                |service, request| crate::net::unary::handle(service, request, T::#method),
            )
        });
        self.replaced += 1;
    }
}

pub(crate) fn run() -> Result<(), Box<dyn std::error::Error>> {
    let mut sources = Vec::new();
    for entry in fs::read_dir("proto")? {
        sources.push(entry?.path());
    }
    sources.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    sources.sort();
    let files = protox::compile(sources, ["proto"])?;
    let mut config = Config::new();
    for (name, attribute) in STORED {
        config.type_attribute(name, attribute);
    }
    // `Action` and `Reply` contain these messages.
    for name in [".tidewater.v1.LocateRequest", ".tidewater.v1.LocateReply"] {
        config.type_attribute(name, "#[derive(Eq)]");
    }
    config.btree_map([
        ".tidewater.v1.Volume.labels",
        ".tidewater.v1.CreateVolumeRequest.labels",
        ".tidewater.v1.CloneSnapshotRequest.labels",
        ".tidewater.v1.CloneGroupRequest.labels",
        ".tidewater.v1.SetVolumeLabelsRequest.set",
    ]);
    config.skip_debug([".tidewater.v1.SecretUrl"]);
    let servers = Rc::<RefCell<String>>::default();
    let services = Services { servers: Rc::clone(&servers) };
    config.bytes(["."]).service_generator(Box::new(services)).compile_fds(files)?;
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    fs::rename(out.join("tidewater.v1.rs"), out.join("clients.rs"))?;
    fs::write(out.join("servers.rs"), servers.take())?;
    Ok(())
}
