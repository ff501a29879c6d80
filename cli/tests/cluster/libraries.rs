//! Builds and runs the programs of the libraries guide outside the checkout, and runs the tests of the C library and the
//! Python package. All clusters require TLS.

use std::{fs, time::Duration};

use tidewater_cli::harness::{Cluster, ClusterSpec, ScratchDir, binary};

use crate::{
    markdown::{page, root},
    on_tls::reran_on_tls,
    operations::section,
    shell::Shell,
    tool::have,
};

const RUST: &str = "The program in Rust";
const C: &str = "The program in C";
const PYTHON: &str = "The program in Python";
const KEY: &str = "TLS and encrypted volumes";
pub(crate) const GUIDE: [&str; 4] = [RUST, C, PYTHON, KEY];

const PROGRAMS: [&str; 3] =
    ["client/examples/hello.rs", "client/c/examples/hello.c", "client/python/examples/hello.py"];
const CREATED: &str = "created volume hello\nread \"hello, tidewater\"\n";
const FOUND: &str = "volume hello already exists\nread \"hello, tidewater\"\n";
/// Long enough to compile the client on a slow machine.
const BUILD_LIMIT: Duration = Duration::from_mins(45);
const TEST_LIMIT: Duration = Duration::from_mins(8);

#[test]
fn the_libraries_guide_quotes_the_three_programs() {
    let guide = page("docs/guides/libraries.md");
    for path in PROGRAMS {
        assert!(guide.contains(&page(path)), "the guide differs from {path}");
    }
}

/// A directory with the guide's programs.
struct Reader {
    shell: Shell,
    directory: ScratchDir,
}

impl Reader {
    fn new() -> Self {
        let directory = ScratchDir::create(None).expect("a directory");
        for path in PROGRAMS.map(|path| root().join(path)) {
            let copy = directory.path().join(path.file_name().expect("a file"));
            fs::copy(&path, copy).expect("copied");
        }
        let mut shell = Shell::new(directory.path());
        shell.set("SOURCE", root().display().to_string());
        shell.set("BINARY", binary().expect("built").display().to_string());
        shell.set("KEY_FILE", directory.path().join("hello.key").display().to_string());
        // Cargo points this variable at the build directory and at RocksDB, which a user's programs do not have.
        shell.set("LD_LIBRARY_PATH", directory.path().join("prefix/lib").display().to_string());
        Self { shell, directory }
    }

    fn run(&self, script: &str, limit: Duration) {
        self.shell.run_within(script, limit);
    }

    fn assert_prints(&self, command: &str, expected: &str) {
        self.run(&format!("{{ {command}; }} >printed"), TEST_LIMIT);
        let printed = fs::read_to_string(self.directory.path().join("printed")).expect("written");
        assert_eq!(printed, expected, "{command}");
    }

    /// Starts a cluster, and runs the guide's program on a new plain volume, on the existing one, and on an encrypted one.
    fn check_hello(&mut self, command: &str) -> Cluster {
        let spec = ClusterSpec { metas: 1, chunkservers: 3, ..ClusterSpec::for_tests() };
        let cluster = Cluster::start(spec).expect("the cluster starts");
        self.shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        let servers = cluster.daemons().filter(|daemon| daemon.role() == "chunkserver");
        let pids = servers.map(|server| cluster.pid(server).expect("running").to_string());
        self.shell.set("SERVER_PIDS", pids.collect::<Vec<_>>().join(" "));

        self.assert_prints(command, CREATED);
        self.assert_prints(command, FOUND);
        self.run(&section(KEY).join("\n"), TEST_LIMIT);
        self.assert_prints(&format!("{command} \"$KEY_FILE\""), CREATED);
        let info = cluster.block_on(cluster.control().volume("hello").info()).expect("it exists");
        assert!(info.is_encrypted && info.attachments.is_empty(), "{info:?}");
        cluster
    }

    /// Runs `preamble` and a section's commands, except the last one, which it returns because it runs the program.
    fn build(&self, title: &str, preamble: &str) -> String {
        let mut commands = section(title);
        let last = commands.pop().expect("a command");
        self.run(&format!("{preamble}\n{}", commands.join("\n")), BUILD_LIMIT);
        last
    }
}

#[test]
fn c_programs_run_against_the_installed_library_under_the_address_sanitizer() {
    if !have(&["cc", "pkg-config", "patchelf", "strip", "objdump"]) || reran_on_tls() {
        return;
    }
    let mut reader = Reader::new();
    reader.shell.set("PKG_CONFIG_PATH", "prefix/share/pkgconfig");
    reader.run(
        r#""$SOURCE/scripts/install-library.sh" "$BINARY" prefix
        "$SOURCE/scripts/check-symbols.sh" prefix/lib/libtidewater.so
        test -z "$(patchelf --print-rpath prefix/lib/libtidewater.so)""#,
        TEST_LIMIT,
    );
    let strict = r#"cc() { command cc -g -fsanitize=address -Wall -Wextra -Werror "$@"; }"#;
    let hello = reader.build(C, strict);
    let build_tests = r#"patchelf --print-needed hello | grep -x libtidewater.so.0
        cc "$SOURCE/client/c/tests/api.c" -o api -pthread $(pkg-config --cflags --libs tidewater)"#;
    reader.run(&format!("{strict}\n{build_tests}"), TEST_LIMIT);
    let _cluster = reader.check_hello(&hello);
    let tests = r#"exec ./api "$(pkg-config --modversion tidewater)" "$KEY_FILE" $SERVER_PIDS"#;
    reader.run(tests, TEST_LIMIT);
}

#[test]
fn the_python_package_passes_its_tests() {
    if !have(&["python3", "objdump"]) || reran_on_tls() {
        return;
    }
    let mut reader = Reader::new();
    reader.shell.set("PYTHONPATH", "packages");
    reader.run(
        r#""$SOURCE/scripts/python-package.sh" "$BINARY" packages
        "$SOURCE/scripts/check-symbols.sh" packages/tidewater/_native.abi3.so"#,
        TEST_LIMIT,
    );
    let _cluster = reader.check_hello("python3 hello.py");
    let tests =
        r#"exec python3 -W error "$SOURCE/client/python/tests/test_tidewater.py" --verbose"#;
    reader.run(tests, TEST_LIMIT);
}

/// Gives the guide's builds a user's environment, except that they share a directory and are not optimised.
const OUTSIDE_BUILD: &str = r#"
    export CARGO_TARGET_DIR=${TIDEWATER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidewater}/libraries-target
    export CARGO_PROFILE_RELEASE_OPT_LEVEL=0
    unset RUSTFLAGS ROCKSDB_LIB_DIR PYO3_NO_PYTHON PYO3_BUILD_EXTENSION_MODULE
    mkdir source
    tar --create --directory "$SOURCE" --exclude ./.git --exclude ./target --exclude ./traces . | tar --extract --directory source
    SOURCE=$PWD/source"#;

#[test]
#[ignore = "compiles the client again; `make test-libraries` runs it"]
fn the_rust_program_builds_from_a_git_url() {
    if !have(&["cargo", "git"]) || reran_on_tls() {
        return;
    }
    // A repository of the working tree, so that the test covers uncommitted changes.
    let repository = "git -C source init --quiet
        git -C source add --all
        git -C source -c user.name=test -c user.email=test@localhost commit --quiet --message test";
    // The guide's last command expects the program in the default directory.
    let link =
        r#"trap 'mkdir -p hello/target && ln -s "$CARGO_TARGET_DIR/release" hello/target/' EXIT"#;
    let mut reader = Reader::new();
    let hello = reader.build(RUST, &format!("{OUTSIDE_BUILD}\n{repository}\n{link}"));
    reader.check_hello(&hello);
}

#[test]
#[ignore = "compiles the client again; `make test-libraries` runs it"]
fn the_python_program_runs_from_its_wheel_in_a_new_environment() {
    if !have(&["cargo", "python3", "objdump"]) || reran_on_tls() {
        return;
    }
    let mut reader = Reader::new();
    let hello = reader.build(PYTHON, OUTSIDE_BUILD);
    let _cluster = reader.check_hello(&hello);
    reader.run(
        r#"rm -r source
        ls wheels/tidewater-*-cp311-abi3-*.whl env/lib/python*/site-packages/tidewater/py.typed
        "$SOURCE/scripts/check-symbols.sh" env/lib/python*/site-packages/tidewater/_native.abi3.so
        exec env/bin/python -W error "$SOURCE/client/python/tests/test_tidewater.py""#,
        TEST_LIMIT,
    );
}
