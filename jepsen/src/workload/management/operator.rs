//! One operator: its random choices, its way to a known outcome, and its checks.

use std::{collections::BTreeSet, path::Path};

use rand::{
    Rng as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use rustix::process::Signal;
use serde_json::Value;

use super::{
    Fault, PREFIX,
    cli::{Cli, Interruption},
    data::Data,
    model::{Image, Model},
    operations::{DECK, Operation},
    retry, text,
};
use crate::{history::Managed, workload::RunContext};

/// The share of commands that get a signal.
const INTERRUPTED: f64 = 0.4;

pub(super) struct Operator<'a> {
    pub(super) cli: Cli<'a>,
    pub(super) data: Data,
    pub(super) model: Model,
    pub(super) random: StdRng,
    pub(super) number: u64,
    /// Names are never reused, so a request that arrives late cannot hit a newer object.
    names: u64,
    /// The operations still to run in this round, which is [`DECK`] in random order.
    deck: Vec<Operation>,
}

impl<'a> Operator<'a> {
    pub(super) fn new(
        context: &RunContext<'a>,
        number: u64,
        directory: &Path,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            cli: Cli::new(context, directory)?,
            data: Data::connect(context.endpoints)?,
            model: Model::default(),
            random: StdRng::seed_from_u64(context.seed ^ ((number + 1) << 48)),
            number,
            names: 0,
            deck: Vec::new(),
        })
    }

    /// Performs the next operation, unless the model has no object for it.
    pub(super) fn step(&mut self) -> Result<(), Fault> {
        if self.deck.is_empty() {
            self.deck = DECK.to_vec();
            self.deck.shuffle(&mut self.random);
        }
        let next = if self.model.images.is_empty() { None } else { self.deck.pop() };
        let operation = next.unwrap_or(Operation::Create);
        if operation.perform(self)? {
            self.cli.note(&Managed::Done(format!("{operation:?}").to_lowercase()));
        }
        Ok(())
    }

    fn prefix(&self) -> String {
        format!("{PREFIX}{}-", self.number)
    }

    pub(super) fn new_name(&mut self) -> String {
        self.names += 1;
        format!("{}{}", self.prefix(), self.names)
    }

    pub(super) fn pick(&mut self, names: &[String]) -> Option<String> {
        names.choose(&mut self.random).cloned()
    }

    pub(super) fn interruption(&mut self) -> Option<Interruption> {
        let signal = if self.random.random() { Signal::KILL } else { Signal::INT };
        // The start of a command is spent connecting.
        let fraction = self.random.random_range(0.3..1.0);
        self.random.random_bool(INTERRUPTED).then_some(Interruption { signal, fraction })
    }

    /// Runs a command, which may be interrupted, and repeats it until the object that `show` prints satisfies
    /// `is_done`. A command that reports success without that effect is a violation.
    pub(super) fn ensure(
        &mut self,
        line: &str,
        show: &str,
        is_done: impl Fn(Option<&Value>) -> bool,
    ) -> Result<(), Fault> {
        let mut cut = self.interruption();
        retry(|| {
            let reply = self.cli.run(line, cut.take())?;
            let shown = retry(|| self.cli.show(show))?;
            match (is_done(shown.as_ref()), reply.is_ok()) {
                (true, _) => Ok(()),
                (false, false) => Err(Fault::NotYet(reply.text)),
                (false, true) => {
                    let shown = shown.unwrap_or_default();
                    Err(Fault::Violation(format!("{}, but `{show}` gives {shown}", reply.text)))
                }
            }
        })
    }

    /// The ids of the jobs whose subject is `subject`.
    pub(super) fn jobs(&self, subject: &str) -> Result<Vec<String>, Fault> {
        let jobs = retry(|| self.cli.list("job list"))?;
        let own = jobs.iter().filter(|job| text(job, "subject") == subject);
        Ok(own.map(|job| text(job, "id").to_owned()).collect())
    }

    /// Reads a volume or snapshot, which must equal one of `allowed`, and makes that image its model.
    pub(super) fn expect(&mut self, name: &str, allowed: &[&Image]) -> Result<(), Fault> {
        let is_sparse = self.random.random();
        let found = retry(|| self.data.read(name, is_sparse))?;
        let mut differences = Vec::new();
        for &image in allowed {
            let Some(difference) = image.difference(&found) else {
                self.model.images.insert(name.to_owned(), image.clone());
                return Ok(());
            };
            differences.push(difference);
        }
        let how = if is_sparse { "by extents" } else { "in full" };
        Err(Fault::Violation(format!("{name}, read {how}: {}", differences.join("; or "))))
    }

    pub(super) fn compare(&mut self, name: &str) -> Result<(), Fault> {
        let image = self.model.images[name].clone();
        self.expect(name, &[&image])
    }

    pub(super) fn compare_all(&mut self) -> Result<(), Fault> {
        for (name, image) in std::mem::take(&mut self.model.doubtful) {
            if retry(|| self.cli.show(&format!("volume show {name}")))?.is_some() {
                self.model.images.insert(name, image);
            }
        }
        let names: Vec<_> = self.model.images.keys().cloned().collect();
        names.iter().try_for_each(|name| self.compare(name))
    }

    /// Fails unless the volumes and snapshots with this operator's name prefix match the model, and none is attached
    /// or in the trash.
    pub(super) fn check_leftovers(&self) -> Result<(), Fault> {
        let own = |line: &str, name: fn(&Value) -> String| {
            let names = self.cli.list(line)?.into_iter().map(|item| name(&item));
            Ok::<BTreeSet<_>, Fault>(names.filter(|name| name.contains(&self.prefix())).collect())
        };
        let mut found = own("volume list", |volume| text(volume, "name").to_owned())?;
        found.extend(own("snapshot list", |s| {
            format!("{}@{}", text(s, "volume"), text(s, "name"))
        })?);
        found.extend(own("volume trash list", |v| format!("{} in the trash", text(v, "name")))?);
        found.extend(own("attach list", |attachment| format!("attachment {attachment}"))?);
        let expected: BTreeSet<_> = self.model.images.keys().cloned().collect();
        if found == expected {
            return Ok(());
        }
        let extra = &found - &expected;
        let missing = &expected - &found;
        Err(Fault::NotYet(format!("left over: {extra:?}; missing: {missing:?}")))
    }

    /// Deletes all volumes, clones first, which also shows that nothing holds them.
    pub(super) fn delete_all(&mut self) -> Result<(), Fault> {
        while let Some(name) = self.model.volumes().iter().find(|v| self.model.is_deletable(v)) {
            self.delete_volume(name)?;
        }
        Ok(())
    }

    pub(super) fn delete_volume(&mut self, name: &str) -> Result<(), Fault> {
        let show = format!("volume show {name}");
        let shown = retry(|| self.cli.show(&show))?;
        let shown = shown.ok_or_else(|| Fault::Violation(format!("{name} has vanished")))?;
        self.ensure(&format!("volume delete {name}"), &show, |shown| shown.is_none())?;
        let purge = format!("volume trash purge {} --confirm {name}", shown["id"]);
        self.ensure(&purge, "volume trash list", |trash| {
            let items = trash.and_then(|trash| trash["items"].as_array());
            items.is_some_and(|items| items.iter().all(|volume| volume["id"] != shown["id"]))
        })?;
        self.model.remove(name);
        Ok(())
    }
}
