#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Searches and sorts a list, and cuts one page from it.

use std::cmp::Ordering;

use tidewater_proto::rpc;

use crate::state::outcome::Rejected;

const LIMIT_DEFAULT: usize = 50;
const LIMIT_MAX: usize = 200;
/// Bounds the work per row.
const WORDS_MAX: usize = 16;

/// A word of a search, in lower case.
struct Word {
    text: String,
    /// The ids of the servers whose host's name contains the word.
    servers: Vec<String>,
}

impl Word {
    fn occurs_in(&self, text: &str) -> bool {
        let is_mentioned =
            |id: &String| text.split(|c: char| !c.is_alphanumeric()).any(|part| part == id);
        text.contains(&self.text) || self.servers.iter().any(is_mentioned)
    }
}

/// A validated request.
pub(super) struct Page {
    words: Vec<Word>,
    pub(super) column: &'static str,
    descending: bool,
    offset: usize,
    limit: usize,
}

impl Page {
    /// The first of `columns` is the default.
    pub(super) fn new(
        request: &rpc::PageRequest,
        columns: &[&'static str],
    ) -> Result<Self, Rejected> {
        let sort = request.sort.as_str();
        let Some(&column) = columns.iter().find(|&&column| column == sort || sort.is_empty())
        else {
            let known = columns.join(", ");
            return Err(Rejected::invalid(format!("cannot sort by {sort:?}; use {known}")));
        };
        let word = |text: &str| Word { text: text.to_lowercase(), servers: Vec::new() };
        let words: Vec<_> = request.query.split_whitespace().map(word).collect();
        if words.len() > WORDS_MAX {
            return Err(Rejected::invalid(format!("a search may have at most {WORDS_MAX} words")));
        }
        let limit = match request.limit as usize {
            0 => LIMIT_DEFAULT,
            limit => limit.min(LIMIT_MAX),
        };
        let descending = request.descending;
        let offset = request.offset as usize;
        Ok(Self { words, column, descending, offset, limit })
    }

    /// Lets a host's name match the ids of its servers, beside which the console shows that name.
    pub(super) fn with_hosts(mut self, hosts: &rpc::HostNames) -> Self {
        for word in &mut self.words {
            let named = hosts.current.iter().chain(&hosts.former);
            let matching = named.filter(|(_, host)| host.to_lowercase().contains(&word.text));
            word.servers = matching.map(|(id, _)| id.clone()).collect();
        }
        self
    }

    /// Whether each word occurs in one of `texts`.
    pub(super) fn matches<'a>(&self, texts: impl IntoIterator<Item = &'a str>) -> bool {
        if self.words.is_empty() {
            return true;
        }
        let texts: Vec<_> = texts.into_iter().map(str::to_lowercase).collect();
        self.words.iter().all(|word| texts.iter().any(|text| word.occurs_in(text)))
    }

    /// Sorts `rows` by `key`, with unknown keys last and equal keys in their given order, and returns the page.
    pub(super) fn cut<T, K: PartialOrd>(
        &self,
        rows: impl IntoIterator<Item = T>,
        key: impl Fn(&T) -> Option<K>,
    ) -> (rpc::PagePosition, Vec<T>) {
        let mut keyed: Vec<_> = rows.into_iter().map(|row| (key(&row), row)).collect();
        keyed.sort_by(|(a, _), (b, _)| match (a, b) {
            (Some(a), Some(b)) => {
                let order = a.partial_cmp(b).unwrap_or(Ordering::Equal);
                if self.descending { order.reverse() } else { order }
            }
            _ => a.is_none().cmp(&b.is_none()),
        });
        let matched = keyed.len();
        let last_page = matched.saturating_sub(1) / self.limit * self.limit;
        let offset = if self.offset < matched { self.offset } else { last_page };
        let rows = keyed.into_iter().skip(offset).take(self.limit).map(|(_, row)| row);
        (rpc::PagePosition { offset: offset as u32, matched: matched as u32 }, rows.collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn page(request: &rpc::PageRequest) -> Page {
        Page::new(request, &["name", "size"]).expect("valid")
    }

    #[test]
    fn search_needs_every_word_in_any_case() {
        let page = page(&rpc::PageRequest { query: " PROD  ä ".into(), ..Default::default() });
        assert!(page.matches(["prod/db", "Ärger"]));
        assert!(!page.matches(["prod/db"]));
        let unknown = rpc::PageRequest { sort: "colour".into(), ..Default::default() };
        assert!(Page::new(&unknown, &["name"]).is_err());
    }

    #[test]
    fn a_hosts_name_matches_the_ids_of_its_servers() {
        let current = [("s1".to_owned(), "Node7".to_owned())].into();
        let page = page(&rpc::PageRequest { query: "node7".into(), ..Default::default() })
            .with_hosts(&rpc::HostNames { current, ..Default::default() });
        let texts = ["Removed s1.", "s1/d0", "s10 is down"];
        assert_eq!(texts.map(|text| page.matches([text])), [true, true, false]);
    }

    #[test]
    fn offset_beyond_the_end_selects_the_last_page() {
        let page = page(&rpc::PageRequest { offset: 90, limit: 4, ..Default::default() });
        let (position, rows) = page.cut(0..10, |&row| Some(row));
        assert_eq!((position.offset, position.matched, rows), (8, 10, vec![8, 9]));
    }

    proptest! {
        #[test]
        fn pages_list_each_row_once_in_order_with_unknown_keys_last(
            keys in prop::collection::vec(prop::option::of(0_i32..5), 0..40),
            limit in 1_u32..10,
            descending in any::<bool>(),
        ) {
            let mut listed = Vec::new();
            for offset in (0..keys.len() as u32).step_by(limit as usize) {
                let request = rpc::PageRequest { descending, offset, limit, ..Default::default() };
                listed.extend(page(&request).cut(0..keys.len(), |&row| keys[row]).1);
            }
            let mut expected: Vec<_> = (0..keys.len()).collect();
            let sign = if descending { -1 } else { 1 };
            expected.sort_by_key(|&row| keys[row].map_or(i32::MAX, |key| sign * key));
            prop_assert_eq!(listed, expected);
        }
    }
}
