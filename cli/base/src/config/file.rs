//! Reads small files whole: configuration, program definitions and passwords.

use std::{fs::File, io::Read as _, path::Path};

use serde::de::DeserializeOwned;

use crate::failure::Failure;

/// Parsing TOML takes up to a hundred times the file's size in memory.
const MIB_MAX: u64 = 4;
/// The length to which an error shortens the line that it quotes.
const QUOTED_CHARS_MAX: usize = 1000;

/// Reads a text file of limited size.
pub fn read_text(path: &Path) -> Result<String, Failure> {
    let fail = |why: String| Failure::config(format!("cannot read {}: {why}", path.display()));
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|f| f.take((MIB_MAX << 20) + 1).read_to_end(&mut bytes));
    if read.map_err(|error| fail(error.to_string()))? as u64 > MIB_MAX << 20 {
        return Err(fail(format!("the file exceeds {MIB_MAX} MiB")).hint("check the path"));
    }
    String::from_utf8(bytes).map_err(|_| fail("the file is not UTF-8 text".to_owned()))
}

/// Reads and checks a TOML file.
///
/// # Errors
///
/// `Usage`, with the file, line and key.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<T, Failure> {
    toml::from_str(&read_text(path)?).map_err(|error| {
        let lines: Vec<_> = error.to_string().trim_end().lines().map(printable).collect();
        Failure::config(format!("{}: {}", path.display(), lines.join("\n")))
    })
}

/// Shortens a line of an error, and hides the credentials of a URL in it.
fn printable(line: &str) -> String {
    let credentials = line.find("://").zip(line.rfind('@')).map(|(scheme, at)| scheme + 3..at);
    let is_secret = |at| credentials.as_ref().is_some_and(|range| range.contains(&at));
    let shown = line.char_indices().map(|(at, c)| if is_secret(at) { '*' } else { c });
    shown.take(QUOTED_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::MetaFile, *};

    #[test]
    fn an_endless_file_is_refused() {
        let error = read::<MetaFile>(Path::new("/dev/zero")).unwrap_err().to_string();
        assert!(error.contains("exceeds 4 MiB"), "{error}");
    }

    #[test]
    fn an_error_does_not_quote_a_password() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "history_url = 'http://tw:secret@db:8086'").unwrap();
        let error = read::<MetaFile>(file.path()).unwrap_err().to_string();
        assert!(error.contains("*@db:8086") && !error.contains("secret"), "{error}");
    }
}
