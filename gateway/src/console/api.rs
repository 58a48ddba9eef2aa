//! The route table. Adding a route also describes it in OpenAPI, and fixes the parameters that it accepts,
//! both from the types of its handler.

use super::messages::{Form, Json};
use super::request::{Expected, Request};
use super::user::User;
use crate::http::{Failure, Parameters, Response};
use axum::extract::{FromRequestParts, State};
use axum::handler::Handler;
use axum::middleware::map_request_with_state;
use axum::{Extension, Router, routing};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, header};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// What a handler's arguments say about its call.
#[derive(Default)]
pub struct Inputs {
    pub needs_session: bool,
    /// The query is that of a share link, to which mail programs and sites add their own parameters.
    pub has_link_query: bool,
    parameters: Expected,
    takes_bytes: bool,
}

impl Inputs {
    fn check(&self, head: &Parts) -> Result<(), Failure> {
        let parameters: &Parameters = head.extensions.get().expect("set before routing");
        let has_body = head.headers.contains_key(header::TRANSFER_ENCODING)
            || head.headers.get(header::CONTENT_LENGTH).is_some_and(|length| length != "0");

        if head.method == Method::POST {
            let query = Parameters::of_query(&head.uri).0;
            let adds_to_form = !query.is_empty() && query != parameters.0;
            if adds_to_form && !self.has_link_query {
                return Err(Failure::bad_request("A POST takes its parameters as a form, not in the query."));
            }
        } else if self.has_link_query {
            return Ok(());
        } else if has_body && !self.takes_bytes {
            return Err(Failure::bad_request("This call takes its parameters in the query, and no body."));
        }
        self.parameters.check(parameters)
    }
}

/// Refuses a request with anything that its handler would ignore. A missing session is reported first.
async fn admit(
    State(inputs): State<Arc<Inputs>>,
    request: axum::extract::Request,
) -> Result<axum::extract::Request, Failure> {
    let (mut head, body) = request.into_parts();
    let Err(refusal) = inputs.check(&head) else {
        return Ok(hyper::Request::from_parts(head, body));
    };

    if inputs.needs_session {
        User::from_request_parts(&mut head, &()).await?;
    }
    Err(refusal)
}

/// An argument of a handler.
pub trait Argument {
    fn describe(_: &mut Inputs) {}
}

impl Argument for HeaderMap {}
impl Argument for Method {}
impl<T> Argument for Extension<T> {}

impl Argument for User {
    fn describe(inputs: &mut Inputs) {
        inputs.needs_session = true;
    }
}

impl<T: Request> Argument for Form<T> {
    fn describe(inputs: &mut Inputs) {
        inputs.parameters.0.extend(T::parameters());
    }
}

impl Argument for axum::body::Body {
    fn describe(inputs: &mut Inputs) {
        inputs.takes_bytes = true;
    }
}

/// The result of a handler.
pub trait Output {
    /// OpenAPI's `content` of a success.
    fn content(schemas: &mut SchemaGenerator) -> Value;
}

impl<T: JsonSchema> Output for Json<T> {
    fn content(schemas: &mut SchemaGenerator) -> Value {
        json!({ "application/json": { "schema": schemas.subschema_for::<T>() } })
    }
}

impl Output for Response {
    fn content(_: &mut SchemaGenerator) -> Value {
        json!({ "*/*": {} })
    }
}

impl<T: Output> Output for Result<T, Failure> {
    fn content(schemas: &mut SchemaGenerator) -> Value {
        T::content(schemas)
    }
}

/// A handler with the arguments `A`.
pub trait Signature<A> {
    type Output: Output;

    fn inputs() -> Inputs;
}

macro_rules! signature {
    ($($argument:ident),*) => {
        impl<F, R, $($argument: Argument),*> Signature<($($argument,)*)> for F
        where
            F: Fn($($argument),*) -> R,
            R: Future<Output: Output>,
        {
            type Output = R::Output;

            fn inputs() -> Inputs {
                let mut inputs = Inputs::default();
                $($argument::describe(&mut inputs);)*
                inputs
            }
        }
    };
}
signature!(A);
signature!(A, B);
signature!(A, B, C);
signature!(A, B, C, D);
signature!(A, B, C, D, E);

pub struct Api {
    router: Router,
    paths: Value,
    schemas: SchemaGenerator,
    sections: Vec<&'static str>,
}

macro_rules! methods {
    ($($method:ident),*) => {$(
        pub fn $method<H, T: 'static, A>(mut self, path: &str, summary: &str, handler: H) -> Self
        where
            H: Handler<T, ()> + Signature<A>,
        {
            let content = <H as Signature<A>>::Output::content(&mut self.schemas);
            self.describe(stringify!($method), path, summary, H::inputs(), &content);

            let check = map_request_with_state(Arc::new(H::inputs()), admit);
            self.router = self.router.route(path, routing::$method(handler).route_layer(check));
            self
        }
    )*};
}

impl Api {
    pub fn new() -> Self {
        let mut settings = SchemaSettings::draft2020_12().for_serialize();
        settings.definitions_path = "/components/schemas".into();
        Self { router: Router::new(), paths: json!({}), schemas: settings.into(), sections: Vec::new() }
    }

    /// The heading of the routes that follow.
    pub fn section(mut self, name: &'static str) -> Self {
        self.sections.retain(|earlier| *earlier != name);
        self.sections.push(name);
        self
    }

    methods!(get, post, put);

    fn describe(&mut self, method: &str, path: &str, summary: &str, inputs: Inputs, content: &Value) {
        let mut security = json!({});
        if inputs.needs_session {
            security["session"] = json!([]);
        }
        if method != "get" && path.starts_with("/api/") {
            security["origin"] = json!([]);
        }

        let mut operation = json!({
            "operationId": format!("{method}{}", path.replace(['/', '-', '.'], "_")),
            "tags": [self.sections.last()],
            "summary": summary,
            "security": [security],
            "responses": {
                "200": { "description": "Success.", "content": content },
                "default": { "$ref": "#/components/responses/Failure" },
            },
        });

        let parameters = inputs.parameters.0.into_iter().map(|(name, description, mut schema)| {
            schema.insert("description".into(), description.trim().into());
            (name.to_owned(), schema.to_value())
        });
        if method == "post" {
            let form = json!({ "schema": { "type": "object", "properties": Map::from_iter(parameters) } });
            operation["requestBody"]["content"]["application/x-www-form-urlencoded"] = form;
        } else {
            let in_query = |(name, schema)| json!({ "name": name, "in": "query", "schema": schema });
            operation["parameters"] = parameters.map(in_query).collect();
        }
        if inputs.takes_bytes {
            operation["requestBody"]["content"]["application/octet-stream"] = json!({});
        }
        self.paths[path][method] = operation;
    }

    pub fn into_router(self) -> Router {
        self.router
    }

    pub fn into_description(self, cookie: &str) -> Value {
        let tags: Value = self.sections.iter().map(|name| json!({ "name": name })).collect();
        let key = |at, name, text| json!({"type": "apiKey", "in": at, "name": name, "description": text});
        let failure = json!({
            "description": "One line with the cause.",
            "content": { "text/plain": { "schema": { "type": "string" } } },
        });

        json!({
            "openapi": "3.1.0",
            "info": { "title": "dfs console", "version": env!("CARGO_PKG_VERSION") },
            "tags": tags,
            "paths": self.paths,
            "components": {
                "schemas": self.schemas.definitions(),
                "responses": { "Failure": failure },
                "securitySchemes": {
                    "session": key("cookie", cookie, "Set by /api/sign-in, and named after the cluster."),
                    "origin": key("header", super::CSRF_HEADER, "Any value."),
                },
            },
        })
    }
}
