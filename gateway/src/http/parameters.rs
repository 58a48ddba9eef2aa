//! Queries and forms: `name=value&flag`, with `+` for a space and `%XX` for any byte.
//!
//! Values stay bytes, as file names are. The usual libraries replace bytes that are not UTF-8, and a request
//! would then name another file.

use hyper::Uri;
use percent_encoding::percent_decode;
use s3s::StdError;

#[derive(Debug, thiserror::Error)]
#[error("{name}: {source}")]
pub struct InvalidParameter {
    name: &'static str,
    source: StdError,
}

/// An optional parameter with a type. None: it is missing or empty.
pub type Field<T> = Result<Option<T>, InvalidParameter>;

/// Names and values in their order. Of a repeated name, lookups find the first.
#[derive(Clone)]
pub struct Parameters(pub Vec<(String, Vec<u8>)>);

impl Parameters {
    /// Accepts any text: a malformed escape stands for itself.
    pub fn parse(text: &str) -> Self {
        let decode = |text: &str| percent_decode(text.replace('+', " ").as_bytes()).collect::<Vec<u8>>();
        let decode_pair = |pair: &str| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (String::from_utf8_lossy(&decode(name)).into_owned(), decode(value))
        };
        Self(text.split('&').filter(|pair| !pair.is_empty()).map(decode_pair).collect())
    }

    pub fn of_query(uri: &Uri) -> Self {
        Self::parse(uri.query().unwrap_or_default())
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(found, _)| found == name)
    }

    /// Empty if it is missing.
    pub fn bytes(&self, name: &str) -> &[u8] {
        self.0.iter().find(|(found, _)| found == name).map_or(&[], |(_, value)| value)
    }

    /// Trimmed. A value that is not UTF-8 becomes U+FFFD, so that it does not pass for a missing one.
    pub fn text(&self, name: &str) -> &str {
        str::from_utf8(self.bytes(name)).unwrap_or("\u{fffd}").trim()
    }

    pub fn parsed<T, E: Into<StdError>>(
        &self,
        name: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Field<T> {
        match self.text(name) {
            "" => Ok(None),
            text => parse(text).map(Some).map_err(|cause| InvalidParameter { name, source: cause.into() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_decoded_once_and_stay_bytes() {
        let form = Parameters::parse("p%61th=/a+b%2B%FF%2541&&odd=%zz=%&flag&path=second");
        assert_eq!(form.bytes("path"), b"/a b+\xff%41");
        assert_eq!(form.text("odd"), "%zz=%");
        assert!(form.has("flag"));
        assert!(!form.has(""));
    }

    #[test]
    fn only_a_blank_field_counts_as_missing() {
        let form = Parameters::parse("padded=+7+&blank=+&binary=%FF&large=256");
        let number =
            |name| form.parsed(name, |text| text.parse::<u8>().map_err(|_| "expected a whole number"));
        assert_eq!(number("padded").unwrap(), Some(7));
        assert_eq!(number("blank").unwrap(), None);
        assert_eq!(number("absent").unwrap(), None);
        assert!(number("binary").is_err());
        assert_eq!(number("large").unwrap_err().to_string(), "large: expected a whole number");
    }
}
