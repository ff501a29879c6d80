//! Random histories of a source site. After each step, the second site either has every volume under the right name,
//! or reports a problem whose remedy gets it there.

use std::{collections::BTreeMap, fs};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::Site;
use crate::tool::file;

const UPDATE: &str = "tidewater standby update --prefix p/ 2>problems";

#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    Create,
    Rename,
    /// Renames a volume, and gives its name to a new one.
    SetAside,
    /// Deletes a volume, and gives its name to a new one.
    Replace,
    ReplaceRepository,
    RebuildCluster,
}

struct Model {
    random: StdRng,
    repository: String,
    source: Site,
    follower: Site,
    /// The source's volumes, each with the id of its newest backup.
    volumes: BTreeMap<String, String>,
    /// The number of names that have been used.
    names: usize,
}

fn site(repository: &str) -> Site {
    let mut site = Site::start(8 << 20);
    site.shell.set("TIDEWATER_BACKUP_REPO", repository);
    site
}

impl Model {
    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("p/{}", self.names)
    }

    fn write(&mut self, name: &str) {
        self.source.fill(name, 0..4096, self.random.random_range(1..u64::MAX));
    }

    fn create(&mut self, name: String) {
        self.source.json(&format!("volume create {name} --size 64KiB --replicas 1"), 0);
        self.write(&name);
        self.volumes.insert(name, String::new());
    }

    fn apply(&mut self, step: Step) {
        let chosen = self.random.random_range(0..self.volumes.len());
        let name = self.volumes.keys().nth(chosen).expect("listed").clone();
        let unused = self.new_name();
        match step {
            Step::Write => self.write(&name),
            Step::Create => self.create(unused),
            Step::Rename | Step::SetAside => {
                self.source.json(&format!("volume rename {name} {unused}"), 0);
                self.volumes.remove(&name);
                self.volumes.insert(unused, String::new());
                if matches!(step, Step::SetAside) {
                    self.create(name);
                }
            }
            Step::Replace => {
                self.source.json(&format!("volume delete {name} --yes"), 0);
                self.create(name);
            }
            Step::ReplaceRepository => fs::remove_dir_all(&self.repository).expect("removed"),
            Step::RebuildCluster => {
                self.source = site(&self.repository);
                for (name, backup) in &self.volumes {
                    self.source.json(&format!("backup restore {backup} {name}"), 0);
                }
                self.write(&name);
            }
        }
        for (name, backup) in &mut self.volumes {
            *backup = self.source.json(&format!("backup create {name}"), 0)["id"].to_string();
        }
    }

    /// Updates the standbys, and acts on the first problem until none is left.
    fn follow(&self) {
        let shell = &self.follower.shell;
        for _ in 0..3 * self.names {
            // The first update may create a standby that changes the remedy for another.
            if (0..2).any(|_| shell.code_of(UPDATE) == Some(0)) {
                return;
            }
            let problems = fs::read_to_string(self.follower.cluster.directory().join("problems"));
            let problems = problems.expect("readable");
            let problem =
                problems.lines().find(|line| line.starts_with("error: ")).expect("an error");
            eprintln!("{problem}");
            let name = problem.split('"').nth(1).expect("a name");
            let remedy = if problem.contains("several clusters") {
                self.volumes.get(name).map(|backup| format!("tidewater standby create {backup}"))
            } else if problem.contains("has no backups") {
                Some(format!("tidewater volume delete {name}"))
            } else {
                shell.run("{ tidewater health || true; } | grep STANDBY_BLOCKED");
                assert_eq!(shell.code_of(&format!("tidewater standby promote {name}")), Some(4));
                problem.split('`').nth(1).map(str::to_owned)
            };
            shell.code_of(&format!("{} --yes", remedy.expect("a remedy")));
        }
        panic!("the remedies do not help\n{}", shell.printed());
    }

    /// Returns the source's volume for each standby that must have its data.
    fn check(&self) -> BTreeMap<String, String> {
        let listed = self.follower.json("standby promote --prefix p/ --dry-run", 0);
        let rows = listed["items"].as_array().expect("a list");
        let mut pairs = BTreeMap::new();
        for (name, backup) in &self.volumes {
            let row =
                rows.iter().find(|row| row["backup"].as_str() == Some(backup.trim_matches('"')));
            let standby =
                row.unwrap_or_else(|| panic!("{name} has no standby: {listed}"))["volume"].as_str();
            let standby = standby.expect("a name");
            assert!(
                standby == name || rows.iter().all(|row| row["volume"] != **name),
                "{name}: {listed}"
            );
            assert!(self.follower.read(standby) == self.source.read(name), "{standby} differs");
            pairs.insert(standby.to_owned(), name.clone());
        }
        pairs
    }
}

#[test]
fn a_second_site_that_reports_success_has_every_volume_under_the_right_name() {
    use Step::{Create, RebuildCluster, Rename, Replace, ReplaceRepository, SetAside, Write};
    let seed = std::env::var("TIDEWATER_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    eprintln!("seed {seed}");
    let directory = tempfile::tempdir().expect("a directory");
    let repository = file(directory.path(), "repository");
    let source = site(&repository);
    let follower = site(&repository);
    let random = StdRng::seed_from_u64(seed);
    let mut model =
        Model { random, repository, source, follower, volumes: BTreeMap::new(), names: 1 };
    model.create("p/1".to_owned());
    let mut steps =
        [Write, Create, Rename, SetAside, Replace, ReplaceRepository, RebuildCluster].repeat(2);
    steps.shuffle(&mut model.random);
    for step in [Write].into_iter().chain(steps) {
        eprintln!("{step:?}");
        model.apply(step);
        model.follow();
        model.check();
    }
    let pairs = model.check();
    model.follower.json("standby promote --prefix p/", 0);
    for (standby, name) in pairs {
        assert!(model.follower.read(&standby) == model.source.read(&name), "{standby} differs");
    }
}
