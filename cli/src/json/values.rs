//! Names and times in JSON, and conversions from the defaults that stand for "unknown" on the wire.

use crate::format;
use dfs_client::v1::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A file name or path. It is a string, or an array of its bytes if it is not valid UTF-8.
#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Name {
    Text(String),
    Bytes(Vec<u8>),
}

impl Name {
    pub fn new(bytes: &[u8]) -> Self {
        String::from_utf8(bytes.to_vec()).map_or_else(|error| Self::Bytes(error.into_bytes()), Self::Text)
    }

    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }
}

/// A string with a time in UTC and nine decimals, such as `2026-11-21T06:01:39.000000123Z`.
/// For the years 0 to 9999 this is RFC 3339.
#[derive(Serialize, JsonSchema)]
pub struct Time(String);

impl Time {
    /// A missing time is the start of 1970.
    pub fn new(stamp: impl Into<Option<Timestamp>>) -> Self {
        Self(format::utc_time(stamp.into()))
    }

    pub fn from_millis(ms: u64) -> Self {
        Self::new(Timestamp::from_millis(ms))
    }

    /// Rounded down to the second. None for 0.
    pub fn if_set(ms: u64) -> Option<Self> {
        format::utc_time_if_set(ms).map(Self)
    }
}

/// None for 0 or an empty string.
pub fn if_set<T: Clone + Default + PartialEq>(value: &T) -> Option<T> {
    (*value != T::default()).then(|| value.clone())
}

/// Converts each item.
pub fn list<'i, I, T: From<&'i I>>(items: &'i [I]) -> Vec<T> {
    items.iter().map(T::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_is_lost() {
        let names = [Name::new("é".as_bytes()), Name::new(b"a\xff")];
        assert_eq!(serde_json::to_string(&names).unwrap(), r#"["é",[97,255]]"#);
    }
}
