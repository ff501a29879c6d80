//! Formats words for a shell.

/// Quotes a word for a shell or an environment file, if it needs that.
pub fn quoted(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "/.,:_-=@".contains(c)) {
        return word.to_owned();
    }
    // systemd takes the quote after the usual `'\'` literally.
    format!("'{}'", word.replace('\'', r#"'"'"'"#))
}
