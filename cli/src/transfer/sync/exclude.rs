//! The patterns of `--exclude`. They have the syntax of rsync(1), and become regular expressions.

use regex_lite::Regex;

const CLASS_NAMES: [&str; 12] = [
    "alnum", "alpha", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space", "upper",
    "xdigit",
];

/// A pattern that protects nothing by mistake would let `--delete` remove files, so it is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("a [ has no closing ]; write \\[ for the character")]
    OpenClass,
    #[error("it names an unknown character class")]
    UnknownClass,
    #[error("it ends with a backslash")]
    OpenEscape,
    #[error("rsync's filter rules are not supported; for a name, put the first character in brackets")]
    FilterRule,
    #[error("{0}")]
    Invalid(#[from] regex_lite::Error),
}

#[derive(Clone, Debug)]
pub struct Pattern {
    regex: Regex,
    only_directories: bool,
    /// `dir/***` matches the directory too.
    includes_top: bool,
}

impl Pattern {
    pub fn parse(typed: &[u8]) -> Result<Self, PatternError> {
        if matches!(typed, [b'+' | b'-', b' ', ..] | b"!") {
            return Err(PatternError::FilterRule);
        }

        let pattern = typed.strip_suffix(b"/").unwrap_or(typed);
        let start = if pattern.starts_with(b"/") || pattern.starts_with(b"**") { "^" } else { "/" };
        // Without a wildcard, a backslash is an ordinary character.
        let has_wildcard = pattern.iter().any(|byte| b"*?[".contains(byte));
        let body =
            if has_wildcard { translate(pattern)? } else { pattern.iter().copied().map(literal).collect() };

        Ok(Self {
            regex: Regex::new(&format!("(?s){start}{body}$"))?,
            only_directories: typed.ends_with(b"/"),
            includes_top: pattern.ends_with(b"***"),
        })
    }

    /// `path` starts at the top of the transfer, without a slash.
    pub fn matches(&self, path: &[u8], is_dir: bool) -> bool {
        if self.only_directories && !is_dir {
            return false;
        }

        // Names need not be UTF-8, so each byte is one character.
        let mut text = String::from("/");
        text.extend(path.iter().copied().map(char::from));
        if is_dir && self.includes_top {
            text.push('/');
        }
        self.regex.is_match(&text)
    }
}

fn literal(byte: u8) -> String {
    format!("\\x{byte:02x}")
}

fn translate(mut pattern: &[u8]) -> Result<String, PatternError> {
    let mut regex = String::new();
    loop {
        let (part, rest) = match pattern {
            [] => return Ok(regex),
            [b'*', b'*', rest @ ..] => (".*".to_owned(), rest),
            [b'*', rest @ ..] => ("[^/]*".to_owned(), rest),
            [b'?', rest @ ..] => ("[^/]".to_owned(), rest),
            [b'[', rest @ ..] => translate_class(rest)?,
            [b'\\'] => return Err(PatternError::OpenEscape),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (literal(*byte), rest),
        };
        regex.push_str(&part);
        pattern = rest;
    }
}

/// Translates what follows a `[`, and returns what follows the `]`.
fn translate_class(pattern: &[u8]) -> Result<(String, &[u8]), PatternError> {
    let (negation, mut pattern) = match pattern {
        [b'!' | b'^', rest @ ..] => ("^", rest),
        _ => ("", pattern),
    };

    let mut members = String::new();
    loop {
        let (part, rest) = match pattern {
            [] => return Err(PatternError::OpenClass),
            [b']', rest @ ..] if !members.is_empty() => {
                return Ok((without_slash(&format!("[{negation}{members}]"))?, rest));
            }
            [b'[', b':', ..] => {
                let mut names = CLASS_NAMES.iter().map(|name| format!("[:{name}:]"));
                let name = names.find(|name| pattern.starts_with(name.as_bytes()));
                let name = name.ok_or(PatternError::UnknownClass)?;
                let rest = &pattern[name.len()..];
                (name, rest)
            }
            [b'-', next, ..] if !members.is_empty() && *next != b']' => ("-".to_owned(), &pattern[1..]),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (literal(*byte), rest),
        };
        members.push_str(&part);
        pattern = rest;
    }
}

/// No class matches a slash, even if one of its ranges includes it.
fn without_slash(class: &str) -> Result<String, PatternError> {
    let class = Regex::new(class)?;
    let is_outside = |byte: &u8| !class.is_match(&char::from(*byte).to_string());
    let outside: String = (0..=u8::MAX).filter(is_outside).map(literal).collect();
    Ok(format!("[^/{outside}]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names_at_the_end_of_a_path() {
        for (pattern, matching, other) in [
            ("a", "b/a", "ba"),
            ("/a", "a", "b/a"),
            ("a/", "b/a/", "b/a"),
            ("a/*", "x/a/b", "a/b/c"),
            ("a/**", "x/a/b/c", "a/"),
            ("a/***", "a/", "a"),
            ("**/a", "a", "ba"),
            ("a/**/b", "a/x/y/b", "a/b"),
            ("a?b", "a\nb", "a/b"),
            ("a[+-9]b", "a0b", "a/b"),
            ("[!]a-]", "b", "-"),
            ("[[:digit:]]", "1", "d"),
            ("a\\b", "a\\b", "ab"),
            ("a\\*", "a*", "ab"),
            ("é.", "é.", "éa"),
        ] {
            let parsed = Pattern::parse(pattern.as_bytes()).unwrap();
            let matches =
                |path: &str| parsed.matches(path.trim_end_matches('/').as_bytes(), path.ends_with('/'));
            assert!(matches(matching) && !matches(other), "{pattern}");
        }
    }

    #[test]
    fn malformed_patterns_are_refused() {
        let error = |pattern: &str| Pattern::parse(pattern.as_bytes()).unwrap_err();
        assert_eq!(error("[a"), PatternError::OpenClass);
        assert_eq!(error("[[:colour:]]"), PatternError::UnknownClass);
        assert_eq!(error("*\\"), PatternError::OpenEscape);
        assert_eq!(error("+ a"), PatternError::FilterRule);
        assert!(matches!(error("[z-a]"), PatternError::Invalid(_)));
    }
}
