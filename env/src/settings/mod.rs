//! Settings files: the rules that all programs share.
//!
//! * The variable `PREFIX__KEY`, or `PREFIX__TABLE__KEY`, overrides a key of the file.
//! * A key that ends in `_s` or `_ms` also takes a duration with a unit. The suffix may then be left out.
//! * An error is one line. It names the line or the variable, and suggests a key for a misspelt one.

mod mismatch;
#[cfg(test)]
mod tests;
mod values;

pub use values::{masters, one_or_many, seconds};

use crate::Env;
use crate::disk::OpenMode;
use crate::duration::{self, Unit};
use mismatch::Mismatch;
use serde::de::DeserializeOwned;
use std::ops::Range;
use std::path::Path;
use std::{fmt, io};
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// The suffixes of keys that hold a duration, and their units.
const UNITS: [(&str, Unit); 2] = [("_s", Unit::Seconds), ("_ms", Unit::Milliseconds)];
/// The least Jaro-Winkler similarity of a suggested key.
const SIMILAR: f64 = 0.8;

/// An invalid setting.
#[derive(Debug)]
pub struct Error {
    pub line: Option<usize>,
    pub cause: String,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "line {line}: {}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}

impl std::error::Error for Error {}

/// The environment variables that override a program's settings, as names and values.
#[derive(Default)]
pub struct Overrides(Vec<(String, String)>);

impl Overrides {
    /// The variables `PREFIX__…` that are not empty.
    #[must_use]
    pub fn from_environment(prefix: &str) -> Self {
        let prefix = format!("{prefix}__");
        let all = std::env::vars_os().map(|(name, value)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().trim().to_owned())
        });
        let mut found: Vec<_> =
            all.filter(|(name, value)| name.starts_with(&prefix) && !value.is_empty()).collect();
        found.sort();
        Self(found)
    }

    /// Reads a settings file. The one at the `default` path may be missing if variables replace it.
    ///
    /// # Errors
    /// As [`read`].
    pub fn read(&self, env: &Env, path: &Path, default: &str) -> io::Result<String> {
        let is_optional = path == default && !self.0.is_empty();
        match read(env, path) {
            Err(error) if is_optional && error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            result => result,
        }
    }

    /// Parses a file's text with these overrides.
    ///
    /// # Errors
    /// The text is not TOML, or a key or value is invalid.
    pub fn parse<T: DeserializeOwned>(&self, text: &str) -> Result<T, Error> {
        // Only `T` knows its keys and their types, so its errors guide the next attempt. Each adds a new fact
        // about a key of `T`.
        let mut source = Source {
            text,
            variables: &self.0,
            strings: Vec::new(),
            durations: Vec::new(),
            refused_strings: Vec::new(),
        };
        loop {
            match T::deserialize(Deserializer::from(source.table()?)) {
                Ok(settings) => return Ok(settings),
                Err(error) => {
                    let mismatch = Mismatch::find::<T>(source.table()?.into_inner());
                    source.reinterpret(&error, mismatch)?;
                }
            }
        }
    }
}

/// Reads a settings file.
///
/// # Errors
/// It cannot be read. `InvalidData`: it is larger than 1 MiB, or is not UTF-8.
pub fn read(env: &Env, path: &Path) -> io::Result<String> {
    let invalid = |cause| io::Error::new(io::ErrorKind::InvalidData, cause);
    if env.disk.open(path, OpenMode::Read)?.len()? > FILE_BYTES_MAX {
        return Err(invalid("a settings file may have at most 1 MiB"));
    }
    String::from_utf8(env.disk.read(path)?).map_err(|_| invalid("the file is not valid UTF-8"))
}

fn suggestion(unknown: &str, known: &[&str]) -> Option<String> {
    let lower = unknown.to_ascii_lowercase();
    let (similarity, key) = known
        .iter()
        .map(|key| (strsim::jaro_winkler(&lower, key), key))
        .max_by(|a, b| a.0.total_cmp(&b.0))?;
    (similarity >= SIMILAR).then(|| format!("unknown field `{unknown}`; did you mean `{key}`?"))
}

/// A file and its overrides. Each variable has a span of its own after the end of the text.
struct Source<'t> {
    text: &'t str,
    variables: &'t [(String, String)],
    /// Variables that are strings although they look like another TOML value, each with its error as that.
    strings: Vec<(Range<usize>, String)>,
    /// Keys that lack their unit's suffix, with their full names.
    durations: Vec<(Range<usize>, String)>,
    /// Only these strings are read as durations. A key's suffix does not suffice: the user chooses the names
    /// of HTTP headers, and their values are secret.
    refused_strings: Vec<String>,
}

impl<'t> Source<'t> {
    /// Reads the place of an error differently from now on. Fails if it has no other reading.
    fn reinterpret(&mut self, error: &toml::de::Error, mismatch: Mismatch) -> Result<(), Error> {
        let cause = error.message();
        let span = error.span().unwrap_or_default();

        match mismatch {
            Mismatch::UnknownKey { key, known } => {
                let was_tried = self.durations.iter().any(|(at, _)| *at == span);
                let mut full_keys = UNITS.iter().map(|(suffix, _)| format!("{key}{suffix}"));
                match full_keys.find(|full_key| known.contains(&full_key.as_str())) {
                    Some(full_key) if !was_tried => self.durations.push((span, full_key)),
                    _ => return Err(self.error(&span, suggestion(&key, known).as_deref().unwrap_or(cause))),
                }
            }
            Mismatch::UnexpectedString(text) if !self.refused_strings.contains(&text) => {
                self.refused_strings.push(text);
            }
            Mismatch::WrongType | Mismatch::UnexpectedString(_) if self.variable(&span).is_some() => {
                if let Some((_, first_cause)) = self.strings.iter().find(|(at, _)| *at == span) {
                    return Err(self.error(&span, first_cause));
                }
                self.strings.push((span, cause.to_owned()));
            }
            // A key that the whole file lacks has no line.
            Mismatch::MissingKey if span.start == 0 => {
                return Err(Error { line: None, cause: cause.to_owned() });
            }
            _ => return Err(self.error(&span, cause)),
        }
        Ok(())
    }

    fn variable(&self, span: &Range<usize>) -> Option<&str> {
        Some(&self.variables.get(span.start.checked_sub(self.text.len() + 1)?)?.0)
    }

    fn error(&self, span: &Range<usize>, cause: &str) -> Error {
        let cause = cause.replace(char::is_control, " ");
        if let Some(name) = self.variable(span) {
            return Error { line: None, cause: format!("{}: {cause}", name.escape_debug()) };
        }
        let before = self.text.get(..span.start);
        Error { line: before.map(|before| before.matches('\n').count() + 1), cause }
    }

    fn table(&self) -> Result<Spanned<DeTable<'t>>, Error> {
        let mut top = DeTable::parse(self.text)
            .map_err(|error| self.error(&error.span().unwrap_or_default(), error.message()))?;
        *top.get_mut() = self.normalized(std::mem::take(top.get_mut()), None)?;

        for (number, (name, text)) in self.variables.iter().enumerate() {
            let span = self.text.len() + 1 + number..self.text.len() + 2 + number;
            let is_string = self.strings.iter().any(|(at, _)| *at == span);
            let typed = DeValue::parse(text).ok().filter(|_| !is_string);
            let mut value = typed.map_or_else(|| DeValue::String(text.into()), Spanned::into_inner);
            for key in name.splitn(3, "__").skip(1).collect::<Vec<_>>().into_iter().rev() {
                let entry = (
                    Spanned::new(span.clone(), key.to_ascii_lowercase().into()),
                    Spanned::new(span.clone(), value),
                );
                value = DeValue::Table([entry].into_iter().collect());
            }

            if let DeValue::Table(table) = value {
                merge(top.get_mut(), self.normalized(table, Some(&span))?);
            }
        }

        Ok(top)
    }

    /// Converts durations to numbers. `variable`: the span that everything in the table gets.
    fn normalized(&self, table: DeTable<'t>, variable: Option<&Range<usize>>) -> Result<DeTable<'t>, Error> {
        let mut new = DeTable::new();
        for (key, mut value) in table {
            let span = variable.cloned().unwrap_or_else(|| key.span());
            let mut key = key.into_inner();
            let is_short_for = |full: &str| full.rsplit_once('_').is_some_and(|(short, _)| short == key);
            if let Some((_, full)) =
                self.durations.iter().find(|(at, full)| *at == span && is_short_for(full))
            {
                let lacks_unit = value
                    .get_ref()
                    .as_str()
                    .is_none_or(|text| text.trim_end().ends_with(|c: char| c.is_ascii_digit()));
                if lacks_unit {
                    return Err(self.error(
                        &span,
                        &format!("`{key}` needs a unit, as in \"10s\"; `{full}` takes a number"),
                    ));
                }
                key = full.clone().into();
            }

            if let Some(((_, unit), text)) =
                UNITS.iter().find(|(suffix, _)| key.ends_with(suffix)).zip(value.get_ref().as_str())
                && self.refused_strings.iter().any(|refused| refused == text)
            {
                let number = duration::parse_whole(text, *unit)
                    .map_err(|cause| self.error(&span, &format!("`{key}`: {cause}")))?;
                *value.get_mut() = values::integer(number);
            }

            let value = self.normalized_value(value, variable)?;
            let is_duplicate = new.insert(Spanned::new(span.clone(), key.clone()), value).is_some();
            if is_duplicate {
                return Err(self.error(&span, &format!("duplicate key `{key}`")));
            }
        }

        Ok(new)
    }

    /// The parser bounds the nesting.
    fn normalized_value(
        &self,
        value: Spanned<DeValue<'t>>,
        variable: Option<&Range<usize>>,
    ) -> Result<Spanned<DeValue<'t>>, Error> {
        let span = variable.cloned().unwrap_or_else(|| value.span());
        let value = match value.into_inner() {
            DeValue::Table(table) => DeValue::Table(self.normalized(table, variable)?),
            DeValue::Array(items) => DeValue::Array(
                items
                    .into_iter()
                    .map(|item| self.normalized_value(item, variable))
                    .collect::<Result<_, _>>()?,
            ),
            other => other,
        };
        Ok(Spanned::new(span, value))
    }
}

fn merge<'t>(table: &mut DeTable<'t>, overrides: DeTable<'t>) {
    for (key, value) in overrides {
        let span = value.span();
        match (table.get_mut(&key).map(Spanned::get_mut), value.into_inner()) {
            (Some(DeValue::Table(old)), DeValue::Table(new)) => merge(old, new),
            (_, value) => {
                // An insert would keep the old key, and so its span.
                table.remove(&key);
                table.insert(key, Spanned::new(span, value));
            }
        }
    }
}
