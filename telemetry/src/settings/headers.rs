//! The setting `otlp_headers`. Its values are secrets, so neither `Debug` nor an error shows them.

use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use std::collections::BTreeMap;

const HEADERS_MAX: usize = 64;

/// The HTTP headers of each request to the collector.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "TableOrList")]
pub struct Headers(pub HeaderMap);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected headers as { NAME = \"VALUE\" } or \"NAME=VALUE,NAME=VALUE\"")]
enum TableOrList {
    Table(BTreeMap<String, String>),
    List(String),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("expected headers as NAME=VALUE, separated by commas")]
    Syntax,
    #[error("expected a header name such as x-api-key, without spaces or a colon")]
    Name,
    #[error("expected a header value that is not empty and has no control characters")]
    Value,
    #[error("expected at most {HEADERS_MAX} headers")]
    TooMany,
}

impl Headers {
    /// Parses the syntax of `OTEL_EXPORTER_OTLP_HEADERS`, whose values are percent-encoded.
    pub fn parse_list(list: &str) -> Result<Self, HeaderError> {
        let mut headers = Self::default();
        for entry in list.split(',').filter(|entry| !entry.trim().is_empty()) {
            let (name, value) = entry.split_once('=').ok_or(HeaderError::Syntax)?;
            headers.insert(name, &percent_decode_str(value.trim()).collect::<Vec<_>>())?;
        }
        Ok(headers)
    }

    fn insert(&mut self, name: &str, value: &[u8]) -> Result<(), HeaderError> {
        let name = HeaderName::try_from(name.trim()).map_err(|_| HeaderError::Name)?;
        let mut value = HeaderValue::from_bytes(value).map_err(|_| HeaderError::Value)?;
        if value.is_empty() {
            return Err(HeaderError::Value);
        }
        if self.0.len() == HEADERS_MAX {
            return Err(HeaderError::TooMany);
        }

        value.set_sensitive(true);
        self.0.insert(name, value);
        Ok(())
    }
}

impl TryFrom<TableOrList> for Headers {
    type Error = HeaderError;

    fn try_from(setting: TableOrList) -> Result<Self, HeaderError> {
        match setting {
            TableOrList::List(list) => Self::parse_list(&list),
            TableOrList::Table(table) => {
                let mut headers = Self::default();
                for (name, value) in table {
                    headers.insert(&name, value.trim().as_bytes())?;
                }
                Ok(headers)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Settings;
    use dfs_env::settings::{Error, Overrides};

    fn parse(value: &str) -> Result<Settings, Error> {
        Overrides::default().parse(&format!("otlp_headers = {value}"))
    }

    #[test]
    fn a_list_is_percent_encoded_and_a_table_is_literal() {
        for value in ["' Key = Basic%20YQ== , b=%2541%2C,'", "{ Key = 'Basic YQ==', b = '%41,' }"] {
            let headers = parse(value).unwrap().otlp_headers.0;
            assert_eq!(headers["key"], "Basic YQ==");
            assert_eq!(headers["b"], "%41,");
        }
    }

    #[test]
    fn an_error_does_not_repeat_the_value() {
        for value in ["'777'", "'key: 777=='", "'a=777%0Ab'", "'777='", "{ a = 777 }", "['a=777']", "777"] {
            let cause = parse(value).unwrap_err().cause;
            assert!(cause.starts_with("expected") && !cause.contains("777"), "{cause}");
        }
    }

    #[test]
    fn a_name_with_the_suffix_of_a_duration_keeps_its_value() {
        let settings = parse("{ key_s = 'secret', key_ms = '777' }\nslow_ms = '2s'").unwrap();
        assert_eq!(settings.otlp_headers.0["key_s"], "secret");
        assert_eq!(settings.otlp_headers.0["key_ms"], "777");
        assert_eq!(settings.slow_ms, 2000);
    }
}
