//! Uploads from a browser's form: a POST of `multipart/form-data` to a bucket. The fields come first, with a
//! signed [`policy`] that limits them, and the file is last.
//!
//! The library would hold the whole file in memory.

mod policy;
mod signature;

use super::bucket::parse_xml;
use super::errors::{Error, Result, refuse};
use super::objects::{NewObject, Stored, describe_stored};
use super::payload::{self, Digests};
use super::record::{Record, is_stored};
use super::request::document;
use super::request::options::check_headers;
use super::request::target::Target;
use super::{Store, explain};
use crate::http::{self, Parameters, Refusal, Request, Response, text_header};
use crate::tenants::Caller;
use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode};
use policy::{Fields, Policy};
use s3s::{Body, StdError, dto, s3_error};
use signature::Signature;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use xml::escape::escape_str_pcdata;

/// Of all that precedes the file.
const FIELD_BYTES_MAX: usize = 64 << 10;
/// The parser reads ahead by one piece for each step, so pieces are this small until the file begins.
const FIELD_PIECE_BYTES: usize = 256;
const KEY_BYTES_MAX: usize = 1024;

pub fn is_form(request: &Request) -> bool {
    let names_form = |value: &HeaderValue| {
        String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase().contains("multipart/form-data")
    };
    request.method() == Method::POST && request.headers().get_all(header::CONTENT_TYPE).iter().any(names_form)
}

/// The parser keeps whatever the body has ready, so this hands it one piece at a time.
fn meter(
    body: Body,
    has_reached_file: Arc<AtomicBool>,
) -> impl Stream<Item = std::result::Result<Bytes, StdError>> + Send {
    futures::stream::try_unfold((body, Bytes::new(), 0), move |(mut body, mut rest, mut passed)| {
        let is_in_file = has_reached_file.load(Ordering::Relaxed);
        async move {
            tokio::task::yield_now().await;
            if rest.is_empty() {
                let Some(piece) = body.try_next().await? else { return Ok(None) };
                rest = piece;
            }

            let piece =
                rest.split_to(if is_in_file { rest.len() } else { rest.len().min(FIELD_PIECE_BYTES) });
            passed += piece.len();
            if !is_in_file && passed > FIELD_BYTES_MAX {
                return Err("the fields before the file may have at most 64 KiB".into());
            }
            Ok(Some((piece, (body, rest, passed))))
        }
    })
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn malformed(cause: multer::Error) -> Error {
    let detail = std::error::Error::source(&cause).map_or_else(|| cause.to_string(), ToString::to_string);
    s3_error!(MalformedPOSTRequest, "The form cannot be read: {detail}.").into()
}

/// Reads the fields, and returns them with the file, whose name takes the place of `${filename}`.
async fn read_fields(request: Request) -> Result<(Fields, multer::Field<'static>)> {
    let content_type = text_header(request.headers(), header::CONTENT_TYPE).unwrap_or_default();
    let boundary = multer::parse_boundary(content_type).map_err(malformed)?;
    let has_reached_file = Arc::new(AtomicBool::new(false));
    let mut form =
        multer::Multipart::new(meter(request.into_body(), Arc::clone(&has_reached_file)), boundary);

    let mut fields = Fields::new();
    while let Some(field) = form.next_field().await.map_err(malformed)? {
        let name = field.name().unwrap_or_default().to_ascii_lowercase();
        if name == "file" {
            has_reached_file.store(true, Ordering::Relaxed);
            let file_name =
                field.file_name().unwrap_or_default().rsplit(['/', '\\']).next().unwrap_or_default();
            let uses: usize = fields.values().map(|value| value.matches("${filename}").count()).sum();
            if uses * file_name.len() > FIELD_BYTES_MAX {
                refuse!(MalformedPOSTRequest, "With the file's name, the fields exceed 64 KiB.");
            }

            for value in fields.values_mut() {
                *value = value.replace("${filename}", file_name);
            }
            return Ok((fields, field));
        }

        let Ok(value) = String::from_utf8(field.bytes().await.map_err(malformed)?.into()) else {
            refuse!(InvalidArgument, "The field {name:?} is not UTF-8.")
        };
        if fields.insert(name, value).is_some() {
            refuse!(InvalidArgument, "A field occurs twice.");
        }
    }
    refuse!(InvalidArgument, "The form has no field \"file\".")
}

fn is_option(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.starts_with("x-amz-") || name.starts_with("if-") || name == "content-md5"
}

/// The fields that mean what the headers of a PUT do.
fn to_headers(fields: &Fields) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        let name = if name == "acl" { "x-amz-acl" } else { name };
        if !is_option(name) && !is_stored(name) {
            continue;
        }
        let (Ok(header), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_str(value)) else {
            refuse!(InvalidArgument, "The field {name:?} is no valid header.")
        };
        headers.append(header, value);
    }
    check_headers("PutObject", &headers).map(|()| headers)
}

pub async fn upload(caller: &Caller, target: &Target, request: Request) -> Result<Response> {
    let query = Parameters::of_query(request.uri());
    if target.bucket.is_empty() || target.has_key {
        refuse!(MethodNotAllowed, "A form is sent to a bucket.");
    }
    // The policy would not cover them.
    check_headers("PostObject", request.headers())?;
    if request.headers().contains_key("x-amz-expected-bucket-owner")
        || query.0.iter().any(|(name, _)| is_option(name))
    {
        refuse!(InvalidArgument, "A form has its options in its fields.");
    }
    let location = location_of_bucket(caller, target, request.headers());

    let (mut fields, file) = read_fields(request).await?;
    if *fields.entry("bucket".to_owned()).or_insert_with(|| target.bucket.clone()) != target.bucket {
        refuse!(AccessDenied, "The field \"bucket\" names another bucket.");
    }
    let Some(key) = fields.get("key").filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len())) else {
        refuse!(
            InvalidArgument,
            "The form needs a field \"key\" of at most {KEY_BYTES_MAX} bytes, before the file."
        )
    };

    let signature = Signature::of(&fields)?;
    let tenant = match caller.authenticate(signature.access_key, |key| signature.is_by(&key.secret_key)).await
    {
        Err(Refusal::Denied) => refuse!(AccessDenied, "The signature is wrong, or its key is not valid."),
        tenant => tenant.map_err(explain)?,
    };
    let policy = Policy::parse(signature.policy)?;
    policy.check(&fields, crate::now_ms())?;

    let store = Store::new(&caller.gateway, &tenant).await?;
    store.check_unambiguous(target, &query).await?;
    let stored = store.store_form(&fields, &policy, file).boxed().await?;
    Ok(answer(&fields, &format!("{location}/{}", http::encode(key)), &stored))
}

impl Store<'_> {
    async fn store_form(
        &self,
        fields: &Fields,
        policy: &Policy,
        file: multer::Field<'static>,
    ) -> Result<Stored> {
        let headers = to_headers(fields)?;
        let mut record = Record::from_request(&headers)?;
        if let Some(xml) = fields.get("tagging") {
            if !record.tags.is_empty() {
                refuse!(InvalidArgument, "A form has either the field tagging or x-amz-tagging.");
            }
            document::check(xml.as_bytes())?;
            let Some(dto::Tagging { tag_set }) = parse_xml(xml) else { refuse!(MalformedXML) };
            record.set_tag_list(tag_set)?;
        }

        let key = &fields["key"];
        let bucket = self.bucket(&fields["bucket"]).await?;
        if let Some(expected) = fields.get("x-amz-expected-bucket-owner") {
            self.check_owner(&bucket.name, expected).await?;
        }
        let options = self.write_options(&bucket, &headers).await?;
        let mut digests = Digests::new(&headers)?;
        let mut draft = self.slot(&bucket, key)?.create_draft().await?;

        let pieces = file.map(|piece| piece.map_err(StdError::from));
        payload::fill(&mut draft, pieces, &mut digests, *policy.sizes.end()).await?;
        payload::check_size(draft.size, &policy.sizes)?;
        let content = digests.verify(&HeaderMap::new())?;
        self.commit(&bucket, key, NewObject { draft, record, content }, &options).await
    }
}

fn location_of_bucket(caller: &Caller, target: &Target, headers: &HeaderMap) -> String {
    let scheme = if caller.uses_tls { "https" } else { "http" };
    let origin = format!("{scheme}://{}", text_header(headers, header::HOST).unwrap_or_default());
    if target.is_virtual_host() { origin } else { format!("{origin}/{}", http::encode(&target.bucket)) }
}

fn answer(fields: &Fields, location: &str, stored: &Stored) -> Response {
    let etag = format!("\"{}\"", stored.object.etag().value());
    let values = [("bucket", &fields["bucket"]), ("key", &fields["key"]), ("etag", &etag)];
    let redirect = fields.get("success_action_redirect").or(fields.get("redirect"));
    let redirect = redirect.filter(|url| url.starts_with("http://") || url.starts_with("https://"));

    let mut response = Response::default();
    let mut location = location.to_owned();
    *response.status_mut() = match (redirect, fields.get("success_action_status").map(String::as_str)) {
        (Some(url), _) => {
            let query = values.map(|(name, value)| format!("{name}={}", http::encode(value))).join("&");
            location = format!("{url}{}{query}", if url.contains('?') { '&' } else { '?' });
            StatusCode::SEE_OTHER
        }
        (None, Some("201")) => {
            let [bucket, key, etag] = values.map(|(_, value)| escape_str_pcdata(value));
            let url = escape_str_pcdata(&location);
            *response.body_mut() = Body::from(format!(
                "<?xml version=\"1.0\" encoding=\"UTF-8\"?><PostResponse><Location>{url}</Location>\
                 <Bucket>{bucket}</Bucket><Key>{key}</Key><ETag>{etag}</ETag></PostResponse>"
            ));
            StatusCode::CREATED
        }
        (None, Some("200")) => StatusCode::OK,
        (None, _) => StatusCode::NO_CONTENT,
    };

    *response.headers_mut() = describe_stored(&stored.object, stored.id.as_deref());
    http::set(response.headers_mut(), header::ETAG, &etag);
    http::set(response.headers_mut(), header::LOCATION, &location);
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::request;
    use crate::s3::errors::outcome;

    async fn read(key: &str, file: &str) -> Result<(Fields, Bytes)> {
        let part = |name: &str, value: &str| {
            format!("--b\r\nContent-Disposition: form-data; name={name}\r\n\r\n{value}\r\n")
        };
        let body = [part("\"Key\"", key), part("\"file\"; filename=\"dir/a.txt\"", file), "--b--\r\n".into()]
            .concat();
        let request = request("POST /b\ncontent-type: multipart/form-data; boundary=b").unwrap();

        let (fields, file) = read_fields(request.map(|_| body.into())).await?;
        Ok((fields, file.bytes().await.map_err(malformed)?))
    }

    #[tokio::test]
    async fn only_the_file_may_be_large() {
        let large = "x".repeat(2 * FIELD_BYTES_MAX);
        let (fields, file) = read("in/${filename}", &large).await.unwrap();
        assert_eq!((&*fields["key"], &file[..]), ("in/a.txt", large.as_bytes()));

        assert_eq!(outcome(read(&large, "").await), "MalformedPOSTRequest");
    }
}
