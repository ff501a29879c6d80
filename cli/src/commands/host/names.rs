//! Translates between host names and the ids of chunkservers and meta nodes, in arguments and in output.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use tidewater_client::{Cluster, MetaError};
use tidewater_meta::narrative;
use tidewater_proto::rpc;

use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::Format,
};

/// A chunkserver on the command line: "3", "s3" or its host's name.
pub(crate) type ServerArg = ProcessArg<'s'>;
/// A meta node on the command line: "1", "m1" or its host's name.
pub(crate) type MetaArg = ProcessArg<'m'>;

/// A process whose ids start with `PREFIX`. Text that could be both an id and a name is an id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProcessArg<const PREFIX: char> {
    Id(u64),
    Host(String),
}

impl<const PREFIX: char> FromStr for ProcessArg<PREFIX> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.strip_prefix([PREFIX, PREFIX.to_ascii_uppercase()]).unwrap_or(text);
        match digits.parse() {
            Ok(id) => Ok(Self::Id(id)),
            Err(_) if text.is_empty() || text.contains(char::is_whitespace) => {
                Err(format!("expected a host's name, or an id such as {PREFIX}3"))
            }
            Err(_) => Ok(Self::Host(text.to_owned())),
        }
    }
}

impl<const PREFIX: char> fmt::Display for ProcessArg<PREFIX> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => write!(f, "{PREFIX}{id}"),
            Self::Host(name) => f.write_str(name),
        }
    }
}

impl<const PREFIX: char> ProcessArg<PREFIX> {
    const NOUN: &'static str = if PREFIX == 's' { "chunkserver" } else { "meta node" };

    /// The id of the one process that the argument names.
    pub(crate) async fn resolve(&self, context: &Context) -> Result<u64, Failure> {
        self.resolve_in(&Self::names_for(context, std::slice::from_ref(self)).await?)
    }

    /// Like [`Self::resolve`], for an optional argument.
    pub(crate) async fn resolve_given(
        context: &Context,
        arg: Option<&Self>,
    ) -> Result<Option<u64>, Failure> {
        let Some(arg) = arg else { return Ok(None) };
        arg.resolve(context).await.map(Some)
    }

    /// The ids of all processes that the arguments name, where a host may run several.
    pub(crate) async fn resolve_all(context: &Context, args: &[Self]) -> Result<Vec<u64>, Failure> {
        let names = Self::names_for(context, args).await?;
        let ids = args.iter().map(|arg| arg.ids(&names)).collect::<Result<Vec<_>, _>>()?;
        Ok(ids.concat())
    }

    pub(crate) fn resolve_in(&self, names: &HostNames) -> Result<u64, Failure> {
        let ids = self.ids(names)?;
        if let [id] = ids[..] {
            return Ok(id);
        }
        let ids: Vec<_> = ids.into_iter().map(|id| Self::Id(id).to_string()).collect();
        Err(Failure::new(Code::Conflict, format!("host {self} has more than one {}", Self::NOUN))
            .hint(format!("name one of {}", ids.join(", "))))
    }

    async fn names_for(context: &Context, args: &[Self]) -> Result<HostNames, MetaError> {
        if args.iter().all(|arg| matches!(arg, Self::Id(_))) {
            return Ok(HostNames::default());
        }
        // A follower might not know yet that the name has passed to another machine.
        HostNames::fetch(&context.cluster, rpc::HostNamesRequest { allows_stale: false }).await
    }

    fn ids(&self, names: &HostNames) -> Result<Vec<u64>, Failure> {
        let current = &names.0.current;
        let name = match self {
            Self::Id(id) => return Ok(vec![*id]),
            Self::Host(typed) => choose(typed, current.values().map(String::as_str))?,
        };
        let own = current.iter().filter(|(_, host)| *host == name);
        let mut ids: Vec<u64> =
            own.filter_map(|(id, _)| id.strip_prefix(PREFIX)?.parse().ok()).collect();
        if ids.is_empty() {
            return Err(Failure::new(Code::NotFound, format!("host {name} has no {}", Self::NOUN))
                .hint(LIST_HINT));
        }
        ids.sort_unstable();
        Ok(ids)
    }
}

const LIST_HINT: &str = "`tidewater host list` shows the hosts and their roles";

/// The host that `typed` means. Letter case may differ and the domain may be omitted, if only one host fits.
pub(super) fn choose<'a>(
    typed: &str,
    known: impl Iterator<Item = &'a str>,
) -> Result<&'a str, Failure> {
    let fits = |name: &&str| {
        name.eq_ignore_ascii_case(typed)
            || name.split_once('.').is_some_and(|(short, _)| short.eq_ignore_ascii_case(typed))
    };
    let fitting: BTreeSet<_> = known.filter(fits).collect();
    if let Some(exact) = fitting.get(typed) {
        return Ok(exact);
    }
    let fitting: Vec<_> = fitting.into_iter().collect();
    match fitting[..] {
        [] => {
            Err(Failure::new(Code::NotFound, format!("there is no host {typed:?}")).hint(LIST_HINT))
        }
        [only] => Ok(only),
        _ => Err(Failure::new(Code::Conflict, format!("several hosts are called {typed:?}"))
            .hint(format!("name one of {}", fitting.join(", ")))),
    }
}

/// The host of each chunkserver and meta node, by an id such as `s3`.
#[derive(Default)]
pub(crate) struct HostNames(rpc::HostNames);

impl HostNames {
    /// Asks any meta node, so it needs no leader. After an error there are no names, and output shows bare ids.
    pub(crate) async fn known_to(cluster: &Cluster) -> Self {
        Self::fetch(cluster, rpc::HostNamesRequest { allows_stale: true }).await.unwrap_or_default()
    }

    async fn fetch(cluster: &Cluster, request: rpc::HostNamesRequest) -> Result<Self, MetaError> {
        cluster.get_host_names(request).await.map(Self)
    }

    /// Includes the processes that have left the cluster.
    pub(crate) fn into_map(self) -> BTreeMap<String, String> {
        self.0.former.into_iter().chain(self.0.current).collect()
    }

    pub(crate) fn host_of(&self, id: &str) -> Option<&str> {
        self.0.current.get(id).or_else(|| self.0.former.get(id)).map(String::as_str)
    }

    pub(super) fn was_removed(&self, name: &str) -> bool {
        self.0.former.values().any(|host| host == name)
    }

    /// Returns the hosts of the ids in `texts`. For table output, also adds the host names to `texts`. Other formats keep
    /// the original texts, because programs compare them.
    pub(crate) fn present<'a>(
        &self,
        format: Format,
        texts: impl IntoIterator<Item = &'a mut String>,
    ) -> BTreeSet<String> {
        let mut hosts = BTreeSet::new();
        for text in texts {
            let mentions = narrative::mentioned_hosts(text, |id| self.host_of(id));
            hosts.extend(mentions.into_iter().map(|(_, host)| host.to_owned()));
            if format == Format::Table {
                *text = self.annotate(text);
            }
        }
        hosts
    }

    /// Adds its host to the first mention of each id, as in "s3 (node3) is down".
    pub(crate) fn annotate(&self, text: &str) -> String {
        narrative::with_hosts(text, |id| self.host_of(id))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn names() -> HostNames {
        let owned = |(id, host): (&str, &str)| (id.to_owned(), host.to_owned());
        let current =
            [("s1", "a"), ("m2", "a"), ("s4", "b.x"), ("s5", "b.x"), ("m1", "c.x"), ("m3", "c.y")];
        HostNames(rpc::HostNames {
            current: current.map(owned).into(),
            former: [owned(("s3", "a"))].into(),
        })
    }

    fn resolved<const PREFIX: char>(text: &str) -> Result<u64, Code> {
        text.parse::<ProcessArg<PREFIX>>()
            .unwrap()
            .resolve_in(&names())
            .map_err(|failure| failure.code)
    }

    #[test]
    fn an_argument_names_exactly_one_current_process() {
        assert_eq!(["1", "s1", "S1", "a", "A"].map(resolved::<'s'>), [Ok(1); 5]);
        assert_eq!(["2", "m2", "a"].map(resolved::<'m'>), [Ok(2); 3]);
        assert_eq!(resolved::<'s'>("b"), Err(Code::Conflict));
        assert_eq!(resolved::<'m'>("c"), Err(Code::Conflict));
        assert_eq!(["b", "d", "s1"].map(resolved::<'m'>), [Err(Code::NotFound); 3]);
    }

    #[test]
    fn only_ids_are_annotated() {
        let annotated = names().annotate("s1,s3: m1 (s4/nvme0) and s1.");
        assert_eq!(annotated, "s1 (a),s3 (a): m1 (c.x) (s4/nvme0 (b.x)) and s1.");
        let others =
            r#"s3://bucket s1#0 s1@daily drain-s1 s10 db/s1 "s1" `tidewater node show s1`"#;
        assert_eq!(names().annotate(others), others);
    }

    proptest! {
        #[test]
        fn annotation_keeps_the_original_text(text in "(s1|m2|[ ,.:/()\"`é]){0,20}") {
            prop_assert_eq!(names().annotate(&text).replace(" (a)", ""), text);
        }
    }
}
