//! The source of a waiting message, as plain text or as a download. It is never rendered.

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use maud::{Markup, html};
use rpc::CallError;
use web::{Page, Params};

use super::{Console, page};
use crate::admin::actor;
use crate::admin::queue::content::ContentStream;
use crate::settings::MessageSelector;

pub(super) fn links(id: &str) -> Markup {
    html! {
        p {
            a.button href={ "/messages/" (id) "/source" } { "View source" } " "
            a.button href={ "/messages/" (id) "/source?download=1" } { "Download" } " "
            small { "Reading a message needs a separate right, and is logged." }
        }
    }
}

pub(super) async fn show(
    State(console): State<Console>,
    Path(id): Path<String>,
    uri: Uri,
) -> Response {
    let layout = Page::new("Message source", "/messages");
    let Ok(MessageSelector { message, .. }) = id.parse::<MessageSelector>() else {
        return not_queued(&console, layout);
    };
    let layout = layout.command(format!("postroad queue show {message} --content"));
    let reader = match page::with_read_timeout(console.client.read_content(message, actor())).await
    {
        Ok(Some(reader)) => reader,
        Ok(None) => return not_queued(&console, layout),
        Err(failure) => return page::respond(&console, layout, Err(failure)),
    };
    if Params::from_uri(&uri).get("download").is_none() {
        let headers = [(header::CONTENT_TYPE, "text/plain; charset=utf-8")];
        return (headers, body(ContentStream::new(reader, true))).into_response();
    }
    let disposition = format!("attachment; filename=\"{message}.eml\"");
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
        (header::CONTENT_LENGTH, reader.size().to_string()),
    ];
    (headers, body(ContentStream::new(reader, false))).into_response()
}

/// Streams the source. An error aborts the response, so that a browser does not treat a partial
/// message as complete.
fn body(source: ContentStream) -> Body {
    Body::from_stream(futures::stream::try_unfold(source, advance))
}

async fn advance(mut source: ContentStream) -> Result<Option<(Bytes, ContentStream)>, CallError> {
    let chunk = source.chunk().await?;
    Ok(chunk.map(|chunk| (chunk, source)))
}

fn not_queued(console: &Console, layout: Page) -> Response {
    let hint = html! { "The content of a message is kept only while it waits." };
    let content = web::empty("This message is not in the queue.", hint);
    page::respond(console, layout.status(StatusCode::NOT_FOUND), Ok(content))
}
