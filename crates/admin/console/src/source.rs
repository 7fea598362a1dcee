//! The source of a waiting message, as plain text or as a download. It is never rendered.

use admin_client::admin_user_name;
use admin_client::content::ContentStream;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use maud::{Markup, html};
use rpc::CallError;
use settings::MessageSelector;
use web::{FormParams, Page};

use crate::{ConsoleState, page};

pub(super) fn render_source_links(id: &str) -> Markup {
    html! {
        p {
            a.button href={ "/messages/" (id) "/source" } { "View source" } " "
            a.button href={ "/messages/" (id) "/source?download=1" } { "Download" } " "
            small { "Viewing message content requires a separate permission and is logged." }
        }
    }
}

pub(super) async fn show_source(
    State(console): State<ConsoleState>,
    Path(id): Path<String>,
    uri: Uri,
) -> Response {
    let layout = Page::new("Message source", "/messages");
    let Ok(MessageSelector { message, .. }) = id.parse::<MessageSelector>() else {
        return not_queued_response(&console, layout);
    };
    let layout = layout.command(format!("postroad queue show {message} --content"));
    let reader = match page::with_read_timeout(
        console
            .client
            .open_message_reader(message, admin_user_name()),
    )
    .await
    {
        Ok(Some(reader)) => reader,
        Ok(None) => return not_queued_response(&console, layout),
        Err(failure) => return page::page_response(&console, layout, Err(failure)),
    };
    if FormParams::from_uri(&uri).get("download").is_none() {
        let headers = [(header::CONTENT_TYPE, "text/plain; charset=utf-8")];
        return (headers, streaming_body(ContentStream::new(reader, true))).into_response();
    }
    let disposition = format!("attachment; filename=\"{message}.eml\"");
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
        (header::CONTENT_LENGTH, reader.size().to_string()),
    ];
    (headers, streaming_body(ContentStream::new(reader, false))).into_response()
}

/// Streams the source. An error aborts the response, so that a browser does not treat a partial
/// message as complete.
fn streaming_body(source: ContentStream) -> Body {
    Body::from_stream(futures::stream::try_unfold(source, read_next_chunk))
}

async fn read_next_chunk(
    mut source: ContentStream,
) -> Result<Option<(Bytes, ContentStream)>, CallError> {
    let chunk = source.next_chunk().await?;
    Ok(chunk.map(|chunk| (chunk, source)))
}

fn not_queued_response(console: &ConsoleState, layout: Page) -> Response {
    let hint = html! { "Message content is kept only while the message is in the queue." };
    let content = web::empty("This message is not in the queue.", hint);
    page::page_response(console, layout.status(StatusCode::NOT_FOUND), Ok(content))
}
