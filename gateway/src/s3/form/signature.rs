//! A form's signature, which is a MAC over its policy. The library does not export its own code for that.

use super::policy::Fields;
use crate::s3::errors::{Result, refuse};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;

pub struct Signature<'f> {
    pub access_key: &'f str,
    pub policy: &'f str,
    mac: Vec<u8>,
    /// Of version 4: the date, the region, the service and a constant.
    scope: Option<&'f str>,
}

impl<'f> Signature<'f> {
    pub fn of(fields: &'f Fields) -> Result<Self> {
        let field = |name| fields.get(name).map(String::as_str);
        let version_4 = field("x-amz-credential").and_then(|credential| credential.split_once('/'));

        match (
            field("policy"),
            version_4.zip(field("x-amz-signature")),
            field("awsaccesskeyid").zip(field("signature")),
        ) {
            (Some(policy), Some(((access_key, scope), mac)), None)
                if field("x-amz-algorithm") == Some("AWS4-HMAC-SHA256") =>
            {
                Ok(Self { access_key, policy, mac: hex::decode(mac).unwrap_or_default(), scope: Some(scope) })
            }
            (Some(policy), None, Some((access_key, mac))) => Ok(Self {
                access_key,
                policy,
                mac: BASE64_STANDARD.decode(mac).unwrap_or_default(),
                scope: None,
            }),
            (None, None, None) => refuse!(AccessDenied, "The form is not signed."),
            _ => refuse!(InvalidArgument, "A form needs a policy, an access key and one signature."),
        }
    }

    pub fn is_by(&self, secret_key: &str) -> bool {
        let Some(scope) = self.scope else {
            let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret_key.as_bytes());
            return hmac::verify(&key, self.policy.as_bytes(), &self.mac).is_ok();
        };

        let first = hmac::Key::new(hmac::HMAC_SHA256, format!("AWS4{secret_key}").as_bytes());
        let derive =
            |key, part: &str| hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref());
        let is_for_s3 = scope.split('/').skip(2).eq(["s3", "aws4_request"]);
        is_for_s3
            && hmac::verify(&scope.split('/').fold(first, derive), self.policy.as_bytes(), &self.mac).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::errors::outcome;

    fn fields(pairs: &[(&str, &str)]) -> Fields {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    /// The MACs are from Python's module `hmac`.
    #[test]
    fn both_versions_are_verified() {
        let version_2 = fields(&[
            ("policy", "p"),
            ("awsaccesskeyid", "K"),
            ("signature", "YIzEh4ins3mqt8JqlzuzmloOIrg="),
        ]);
        let version_4 = fields(&[
            ("policy", "p"),
            ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
            ("x-amz-credential", "K/20300101/eu/s3/aws4_request"),
            ("x-amz-signature", "d7356f6e0fb86914aa5db395cca5717621e5efd42525b8df6e391cd34adcf816"),
        ]);

        for fields in [version_2, version_4] {
            let signature = Signature::of(&fields).unwrap();
            assert_eq!(signature.access_key, "K");
            assert!(signature.is_by("secret") && !signature.is_by("other"));
        }
    }

    #[test]
    fn a_form_without_a_whole_signature_is_refused() {
        assert_eq!(outcome(Signature::of(&fields(&[("key", "k")]))), "AccessDenied");
        assert_eq!(
            outcome(Signature::of(&fields(&[("policy", "p"), ("awsaccesskeyid", "K")]))),
            "InvalidArgument"
        );
    }
}
