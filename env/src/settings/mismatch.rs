//! Why a table does not fit a settings type.
//!
//! The TOML library reduces serde's errors to text. So a table that it has refused is deserialized once more,
//! in the same order, with an error type that keeps their kind.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, Expected, IntoDeserializer, Unexpected, Visitor};
use std::fmt::Display;
use toml::de::{DeTable, DeValue};

/// The kind of the first error. Users see the TOML library's message for it.
#[derive(Debug, thiserror::Error)]
#[error("{self:?}")]
pub enum Mismatch {
    UnknownKey {
        key: String,
        known: &'static [&'static str],
    },
    MissingKey,
    /// This string stands where another type is expected.
    UnexpectedString(String),
    WrongType,
    Other,
}

impl Mismatch {
    pub fn find<T: DeserializeOwned>(table: DeTable<'_>) -> Self {
        T::deserialize(Value(&DeValue::Table(table))).err().unwrap_or(Self::Other)
    }
}

impl de::Error for Mismatch {
    fn custom<T: Display>(_: T) -> Self {
        Self::Other
    }

    fn unknown_field(key: &str, known: &'static [&'static str]) -> Self {
        Self::UnknownKey { key: key.to_owned(), known }
    }

    fn missing_field(_: &'static str) -> Self {
        Self::MissingKey
    }

    fn invalid_type(found: Unexpected<'_>, _: &dyn Expected) -> Self {
        match found {
            Unexpected::Str(text) => Self::UnexpectedString(text.to_owned()),
            _ => Self::WrongType,
        }
    }
}

struct Value<'v>(&'v DeValue<'v>);

impl IntoDeserializer<'_, Mismatch> for Value<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Value<'_> {
    type Error = Mismatch;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self.0 {
            DeValue::String(text) => visitor.visit_str(text),
            DeValue::Boolean(flag) => visitor.visit_bool(*flag),
            DeValue::Integer(number) => {
                if let Ok(signed) = i64::from_str_radix(number.as_str(), number.radix()) {
                    return visitor.visit_i64(signed);
                }
                let unsigned = u64::from_str_radix(number.as_str(), number.radix());
                visitor.visit_u64(unsigned.map_err(|_| Mismatch::WrongType)?)
            }
            DeValue::Float(number) => {
                visitor.visit_f64(number.as_str().parse().map_err(|_| Mismatch::Other)?)
            }
            DeValue::Datetime(_) => Err(Mismatch::WrongType),
            DeValue::Array(items) => {
                visitor.visit_seq(SeqDeserializer::new(items.iter().map(|item| Value(item.get_ref()))))
            }
            DeValue::Table(table) => {
                let entries = table.iter().map(|(key, value)| (&**key.get_ref(), Value(value.get_ref())));
                visitor.visit_map(MapDeserializer::new(entries))
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        visitor.visit_enum(self.0.as_str().ok_or(Mismatch::Other)?.into_deserializer())
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
