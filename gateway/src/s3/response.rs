//! The last step of every response: its request id, and corrections of what the library has written.

use super::errors::expressible;
use super::request::keep_alive::Pending;
use crate::http::{self, Failure, Response, text_header, xml_text};
use bytes::Bytes;
use futures::StreamExt;
use hyper::{StatusCode, header};
use s3s::{S3Error, S3Result};

pub fn finish(served: S3Result<Response>) -> Response {
    let mut response = served
        .map_err(expressible)
        .or_else(S3Error::to_http_response)
        .unwrap_or_else(|error| Failure::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into());

    // The library does this only for a GET.
    if response.status() == StatusCode::OK && response.headers().contains_key(header::CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }

    let request_id = format!("{:016X}", rand::random::<u64>());
    http::set(response.headers_mut(), "x-amz-request-id", &request_id);

    if let Some(pending) = response.extensions_mut().remove::<Pending>() {
        let pieces = pending.pieces(move |xml| correct(xml, &request_id, None));
        http::set(response.headers_mut(), header::CONTENT_TYPE, "application/xml");
        return response.map(|_| http::stream(pieces.map(Ok)));
    }

    // An object's data is a stream, so only the gateway's own documents are in memory.
    if let Some(xml) = response.body().bytes().filter(|body| body.starts_with(b"<")) {
        http::set(response.headers_mut(), header::CONTENT_TYPE, "application/xml");
        let range = text_header(response.headers(), header::CONTENT_RANGE);
        let object_size = range.and_then(|range| range.strip_prefix("bytes */"));
        *response.body_mut() = correct(xml, &request_id, object_size).into();
    }
    response
}

/// `object_size`: of an object that lacks the requested range. Amazon's CRT knows an empty one by that.
fn correct(xml: Bytes, request_id: &str, object_size: Option<&str>) -> Bytes {
    let xml = xml_text::make_valid(xml);
    if let Some(open) = xml.strip_suffix(b"</Error>") {
        let size = object_size.map(|size| format!("<ActualObjectSize>{size}</ActualObjectSize>"));
        let end = format!("{}<RequestId>{request_id}</RequestId></Error>", size.unwrap_or_default());
        return [open, end.as_bytes()].concat().into();
    }

    // Only this call has its ETag without quotes.
    if xml.ends_with(b"</GetObjectAttributesResponse>") {
        let text = String::from_utf8_lossy(&xml).replace("&quot;", "\"");
        return text.replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>").into();
    }
    xml
}

#[cfg(test)]
mod tests {
    use super::*;
    use s3s::s3_error;

    #[test]
    fn an_error_is_valid_xml_with_its_request_id() {
        let response = finish(Err(s3_error!(NoSuchKey, "a\u{1}")));
        let error = xmltree::Element::parse(&response.body().bytes().unwrap()[..]).unwrap();
        let text = |name| error.get_child(name).unwrap().get_text().unwrap();

        assert_eq!(text("Message"), "a%01");
        assert_eq!(response.headers()["x-amz-request-id"], *text("RequestId"));
    }
}
