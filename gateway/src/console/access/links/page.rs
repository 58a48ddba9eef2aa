//! What a recipient gets in place of the file: a page without scripts, or for other clients one line. All of
//! its text is in this file, so it reveals nothing about the file or the cluster.

use super::passwords::GUESS_INTERVAL;
use crate::http::{self, Failure, Response, text_header};
use hyper::{HeaderMap, StatusCode, header};

const TEMPLATE: &str = include_str!("../../../../assets/access/recipient.html");
const FORM: &str = include_str!("../../../../assets/access/password-form.html");
const POLICY: &str = "default-src 'none'; style-src 'self'; img-src 'self'; base-uri 'none'; \
    form-action 'self'; frame-ancestors 'none'";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    NeedsPassword,
    WrongPassword,
    TooManyGuesses,
    /// The link or its file is unusable.
    Failed(StatusCode),
}

impl<E: Into<Failure>> From<E> for Obstacle {
    fn from(cause: E) -> Self {
        Self::Failed(cause.into().status())
    }
}

impl Obstacle {
    const fn status(self) -> StatusCode {
        match self {
            Self::NeedsPassword | Self::WrongPassword => StatusCode::UNAUTHORIZED,
            Self::TooManyGuesses => StatusCode::TOO_MANY_REQUESTS,
            Self::Failed(status) => status,
        }
    }

    const fn line(self) -> &'static str {
        match self {
            Self::NeedsPassword => "This link needs a password.",
            Self::WrongPassword => "The password is wrong.",
            Self::TooManyGuesses => "Too many wrong passwords. Wait half a minute.",
            Self::Failed(StatusCode::UNAUTHORIZED) => "This link is wrong, was withdrawn or has expired.",
            Self::Failed(StatusCode::NOT_FOUND | StatusCode::FORBIDDEN) => {
                "The shared file is no longer available. Ask its sender for a new link."
            }
            Self::Failed(StatusCode::TOO_MANY_REQUESTS) => "Too many failed attempts. Wait a few seconds.",
            Self::Failed(_) => "The file cannot be read at the moment. Try again later.",
        }
    }

    const fn asks_for_password(self) -> bool {
        !matches!(self, Self::Failed(_))
    }

    fn page(self) -> Response {
        let role = if self == Self::NeedsPassword { "" } else { r#" role="alert""# };
        let form = if self.asks_for_password() { FORM } else { "" };
        let html = TEMPLATE.replace("<!-- content -->", &format!("<p{role}>{}</p>{form}", self.line()));

        let mut response = http::response("text/html; charset=utf-8", html);
        http::set(response.headers_mut(), header::CONTENT_SECURITY_POLICY, POLICY);
        response
    }

    /// Only this has the challenge, which would make a browser put its own dialog before the page.
    fn plain_text(self) -> Response {
        let hint = if self == Self::NeedsPassword { " With curl, add: --user guest" } else { "" };
        let mut response = http::response("text/plain; charset=utf-8", format!("{}{hint}\n", self.line()));
        if self.asks_for_password() {
            http::set(
                response.headers_mut(),
                header::WWW_AUTHENTICATE,
                r#"Basic realm="link", charset="UTF-8""#,
            );
        }
        response
    }

    pub fn respond(self, request: &HeaderMap) -> Response {
        let is_browser =
            text_header(request, header::ACCEPT).is_some_and(|types| types.contains("text/html"));
        let mut response = if is_browser { self.page() } else { self.plain_text() };

        *response.status_mut() = self.status();
        if self == Self::TooManyGuesses {
            http::set(response.headers_mut(), header::RETRY_AFTER, &GUESS_INTERVAL.as_secs().to_string());
        }
        response
    }
}
