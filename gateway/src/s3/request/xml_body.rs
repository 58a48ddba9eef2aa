//! The body of a call that uploads no object. The library verifies neither its `Content-MD5` nor its checksum,
//! and reports a body that it cannot read as an error of its own.

use crate::http::{self, Request, Response, text_header};
use crate::s3::errors::{Result, refuse};
use crate::s3::payload::Digests;
use bytes::Bytes;
use futures::StreamExt;
use hyper::{HeaderMap, StatusCode, header};
use parking_lot::Mutex;
use s3s::{S3Error, S3Result, s3_error};
use std::io;
use std::sync::Arc;

/// Enough to complete an upload of 10,000 parts with checksums.
pub const XML_BYTES_MAX: usize = 4 << 20;

/// What is wrong with the body, if the library fails after it has begun to read it.
#[derive(Clone, Default)]
pub struct Fault(Arc<Mutex<Option<S3Error>>>);

impl Fault {
    /// No call of the gateway has the status 500, so it comes from the library.
    pub fn explain(self, response: Response) -> S3Result<Response> {
        match self.0.lock().take() {
            Some(error) if response.status() == StatusCode::INTERNAL_SERVER_ERROR => Err(error),
            _ => Ok(response),
        }
    }
}

struct Check {
    left: usize,
    digests: Option<Digests>,
    received: Vec<u8>,
}

impl Check {
    /// The last piece fails, because the library may not read beyond it.
    fn pass(&mut self, piece: &[u8]) -> Result<()> {
        self.received.extend(piece);
        self.left = self.left.saturating_sub(piece.len());
        if self.left > 0 {
            return Ok(());
        }

        let xml = std::mem::take(&mut self.received);
        if let Some(mut digests) = self.digests.take() {
            digests.update(&xml);
            digests.verify(&HeaderMap::new())?;
        }
        super::document::check(&xml)
    }
}

/// `completes_upload`: the checksum is the object's, and not the body's.
pub fn watch(request: Request, completes_upload: bool) -> Result<(Request, Fault)> {
    let fault = Fault::default();
    let length = text_header(request.headers(), header::CONTENT_LENGTH).and_then(|text| text.parse().ok());
    let Some(left @ 1..) = length else { return Ok((request, fault)) };
    if left > XML_BYTES_MAX {
        refuse!(MaxMessageLengthExceeded, "A request's XML may have at most 4 MiB.");
    }

    let digests = match request.headers() {
        headers if headers.contains_key("x-amz-decoded-content-length") => None,
        headers if completes_upload => Some(Digests::of_md5(headers)?),
        headers => Some(Digests::new(headers)?),
    };
    let mut check = Check { left, digests, received: Vec::new() };

    let recorded = fault.clone();
    *fault.0.lock() = Some(s3_error!(IncompleteBody, "The body is cut off, or does not match its SHA-256."));
    let pass = move |piece: std::result::Result<Bytes, _>| {
        let piece = piece.map_err(io::Error::other)?;
        match check.pass(&piece) {
            Ok(()) => Ok(piece),
            Err(error) => {
                *recorded.0.lock() = Some(error.into());
                Err(io::ErrorKind::InvalidData.into())
            }
        }
    };
    Ok((request.map(|body| http::stream(body.map(pass))), fault))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::request;
    use crate::s3::errors::outcome;

    async fn send(head: &str, body: &'static str) -> String {
        let request = request(format!("POST /b\ncontent-length: 3\n{head}")).unwrap();
        let (mut request, fault) = watch(request.map(|_| Bytes::from(body).into()), false).unwrap();

        let mut response = Response::default();
        if request.body_mut().store_all_limited(XML_BYTES_MAX).await.is_err() {
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        }
        outcome(fault.explain(response))
    }

    #[tokio::test]
    async fn a_damaged_document_is_refused() {
        for head in ["content-md5: kAFQmDzST7DWlj99KOF/cg==", "x-amz-checksum-crc32: NSRBwg=="] {
            assert_eq!(send(head, "abc").await, "OK");
            assert_eq!(send(head, "abd").await, "BadDigest");
        }
    }

    #[test]
    fn a_long_document_is_refused_before_it_is_read() {
        let request = request(format!("POST /b\ncontent-length: {}", XML_BYTES_MAX + 1)).unwrap();
        assert_eq!(outcome(watch(request, false)), "MaxMessageLengthExceeded");
    }
}
