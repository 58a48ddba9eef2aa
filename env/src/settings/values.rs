//! Values with more than one form: durations and lists.

use crate::duration::{self, Unit};
use serde::de::value::{SeqAccessDeserializer, StrDeserializer};
use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};
use std::fmt;
use std::marker::PhantomData;
use toml::de::DeValue;

/// Parses a number of seconds, or a duration with a unit.
///
/// # Errors
/// The text is neither, or is not a whole number of seconds.
pub fn seconds(text: &str) -> Result<u64, String> {
    duration::parse_whole(text, Unit::Seconds).map_err(|error| error.to_string())
}

/// The parser is the only constructor of a TOML integer, and the result borrows its digits. A process reads
/// few settings, so they leak.
pub(super) fn integer(number: u64) -> DeValue<'static> {
    DeValue::parse(number.to_string().leak()).expect("decimal digits").into_inner()
}

/// A list, or one string in place of a list of one. For `deserialize_with`.
///
/// # Errors
/// The value is neither.
pub fn one_or_many<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct List<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list or a string")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Vec<T>, E> {
            Ok(vec![T::deserialize(StrDeserializer::<E>::new(text))?])
        }

        fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Vec<T>, A::Error> {
            Vec::deserialize(SeqAccessDeserializer::new(items))
        }
    }

    deserializer.deserialize_any(List(PhantomData))
}

/// The masters' addresses, as a list or separated by commas, with the default port added. For
/// `deserialize_with`.
///
/// # Errors
/// The value is neither a list of strings nor a string.
pub fn masters<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(one_or_many::<D, String>(deserializer)?
        .iter()
        .flat_map(|list| dfs_proto::address::masters(list))
        .collect())
}
