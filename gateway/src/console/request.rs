//! Requests. One declaration gives a request its parser and its part of the OpenAPI description.
//!
//! [`Expected`] refuses whatever no field would read.
//!
//! An invalid value stays in its [`Field`] until the handler uses it, so the handler decides whether a
//! missing file or role is reported first.

use crate::http::{Failure, Field, Parameters};
use dfs_client::v1::ErasurePolicy;
use s3s::StdError;
use schemars::{Schema, json_schema};

const ON: [&str; 5] = ["", "true", "1", "yes", "on"];
const OFF: [&str; 4] = ["false", "0", "no", "off"];
/// How many characters of an unknown name a refusal repeats.
const SHOWN_NAME_MAX: usize = 40;

/// The name, the description and the schema of each parameter of a call.
#[derive(Default)]
pub struct Expected(pub Vec<(&'static str, &'static str, Schema)>);

impl Expected {
    /// A parameter that was ignored could be a restriction, such as a misspelt `password`.
    pub fn check(&self, form: &Parameters) -> Result<(), Failure> {
        let mut seen = Vec::new();
        for (name, _) in &form.0 {
            let Some((_, _, schema)) = self.0.iter().find(|(known, ..)| known == name) else {
                return Err(self.refuse_unknown(name));
            };
            let kind = schema.get("type").and_then(|kind| kind.as_str());
            if kind == Some("array") {
                continue;
            }

            if seen.contains(&name) {
                return Err(Failure::bad_request(format!("{name}: it was given more than once")));
            }
            seen.push(name);

            let is_any_of =
                |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(form.text(name)));
            if kind == Some("boolean") && !is_any_of(&ON) && !is_any_of(&OFF) {
                return Err(Failure::bad_request(format!("{name}: expected `true` or `false`")));
            }
        }
        Ok(())
    }

    fn refuse_unknown(&self, name: &str) -> Failure {
        let names: Vec<_> = self.0.iter().map(|(name, ..)| *name).collect();
        let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let shown: String = name.chars().take(SHOWN_NAME_MAX).collect();
        Failure::bad_request(format!("There is no parameter {shown:?}. This call takes {known}."))
    }
}

/// The type of a request's field.
pub trait Parameter {
    fn read(form: &Parameters, name: &'static str) -> Self;
    fn schema() -> Schema;
}

/// The type in a [`Field`].
pub trait Value: Sized {
    const JSON_TYPE: &str = "string";

    fn parse(text: &str) -> Result<Self, StdError>;
}

/// Implemented by [`request!`].
pub trait Request: for<'p> From<&'p Parameters> {
    /// The name, the description and the schema of each parameter.
    fn parameters() -> Vec<(&'static str, &'static str, Schema)>;
}

/// Declares a struct whose fields are the parameters of the same names.
macro_rules! request {
    ($(#[$meta:meta])* $vis:vis struct $name:ident {
        $($(#[doc = $doc:literal])* $field_vis:vis $field:ident: $type:ty),* $(,)?
    }) => {
        $(#[$meta])*
        $vis struct $name {
            $($(#[doc = $doc])* $field_vis $field: $type),*
        }

        const _: () = {
            use $crate::console::request::{Parameter, Request};

            impl From<&$crate::http::Parameters> for $name {
                fn from(form: &$crate::http::Parameters) -> Self {
                    Self { $($field: Parameter::read(form, stringify!($field))),* }
                }
            }

            impl Request for $name {
                fn parameters() -> Vec<(&'static str, &'static str, schemars::Schema)> {
                    vec![$((stringify!($field), concat!($($doc),*), <$type as Parameter>::schema())),*]
                }
            }
        };
    };
}
pub(crate) use request;

/// Exact bytes, as in a path.
impl Parameter for Vec<u8> {
    fn read(form: &Parameters, name: &'static str) -> Self {
        form.bytes(name).into()
    }

    fn schema() -> Schema {
        json_schema!({ "type": "string" })
    }
}

/// A parameter that may be repeated.
impl Parameter for Vec<Vec<u8>> {
    fn read(form: &Parameters, name: &'static str) -> Self {
        form.0.iter().filter(|(found, _)| found == name).map(|(_, value)| value.clone()).collect()
    }

    fn schema() -> Schema {
        json_schema!({ "type": "array", "items": { "type": "string" } })
    }
}

/// Trimmed text.
impl Parameter for String {
    fn read(form: &Parameters, name: &'static str) -> Self {
        form.text(name).into()
    }

    fn schema() -> Schema {
        json_schema!({ "type": "string" })
    }
}

/// A flag needs no value, but generated clients send `false` for one that is off.
impl Parameter for bool {
    fn read(form: &Parameters, name: &'static str) -> Self {
        form.has(name) && !OFF.contains(&&*form.text(name).to_ascii_lowercase())
    }

    fn schema() -> Schema {
        json_schema!({ "type": "boolean" })
    }
}

impl<T: Parameter> Parameter for Option<T> {
    fn read(form: &Parameters, name: &'static str) -> Self {
        form.has(name).then(|| T::read(form, name))
    }

    fn schema() -> Schema {
        T::schema()
    }
}

impl<T: Value> Parameter for Field<T> {
    fn read(form: &Parameters, name: &'static str) -> Self {
        form.parsed(name, T::parse)
    }

    fn schema() -> Schema {
        json_schema!({ "type": T::JSON_TYPE })
    }
}

macro_rules! whole_numbers {
    ($($type:ty),*) => {$(
        impl Value for $type {
            const JSON_TYPE: &str = "integer";

            fn parse(text: &str) -> Result<Self, StdError> {
                text.parse().map_err(|_| "expected a whole number".into())
            }
        }
    )*};
}
whole_numbers!(u32, u64, usize);

/// A time such as `15m` or `7d`. Only `0` needs no unit: a user who types `30` rarely means seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seconds(pub u64);

impl Value for Seconds {
    fn parse(text: &str) -> Result<Self, StdError> {
        if dfs_env::duration::parse(text).is_err() && dfs_env::settings::seconds(text).is_ok() {
            return Err(format!("{text:?} needs a unit, as in 30m, 12h or 7d").into());
        }
        Ok(Self(dfs_env::settings::seconds(text)?))
    }
}

/// A size such as `100GiB`.
pub struct Size(pub u64);

impl Value for Size {
    fn parse(text: &str) -> Result<Self, StdError> {
        Ok(Self(dfs_proto::units::parse_bytes(text)?))
    }
}

impl Value for ErasurePolicy {
    fn parse(text: &str) -> Result<Self, StdError> {
        Ok(text.parse()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_that_says_false_is_off() {
        let is_on = |form| bool::read(&Parameters::parse(form), "admin");
        assert!(["admin", "admin=on", "admin=true", "admin=1"].into_iter().all(is_on));
        assert!(!["", "admin=false", "admin=False", "admin=0"].into_iter().any(is_on));
    }

    #[test]
    fn whatever_would_be_ignored_is_refused() {
        let expected = Expected(vec![
            ("a", "", String::schema()),
            ("b", "", bool::schema()),
            ("c", "", Vec::<Vec<u8>>::schema()),
        ]);
        let is_accepted = |form| expected.check(&Parameters::parse(form)).is_ok();

        for form in ["", "a=1&b&c=1&c=2", "b=True", "b=OFF"] {
            assert!(is_accepted(form), "{form}");
        }
        for form in ["A=1", "d", "=1", "a=1&a=1", "b&b=0", "b=flase", "b=2", "b=%FF", r#"{"a":1}"#] {
            assert!(!is_accepted(form), "{form}");
        }
    }

    #[test]
    fn a_duration_needs_its_unit() {
        for (text, seconds) in [("0", 0), ("90s", 90), ("1.5h", 5400), ("1d 1h", 90_000)] {
            assert_eq!(Seconds::parse(text).unwrap(), Seconds(seconds));
        }
        for text in ["30", "+30", "1.0", "1s 2", "1h30", "1500ms"] {
            assert!(Seconds::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_repeated_parameter_keeps_all_values() {
        assert_eq!(Vec::<Vec<u8>>::read(&Parameters::parse("a=1&b=2&a=%FF"), "a"), [b"1", b"\xff"]);
    }
}
