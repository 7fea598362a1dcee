//! The web console. Its pages make the same calls as the commands, with the same rights.

use std::path::PathBuf;
use std::sync::Arc;

use axum::routing::{get, post};
use axum::{Extension, Router};
use web::Link;

mod actions;
mod applications;
mod domains;
mod flags;
mod items;
mod message;
mod messages;
mod overview;
mod page;
mod pauses;
mod queue;
mod refresh;
mod reports;
mod source;
mod suppressions;

pub use message::timeline;

/// State shared by all console pages.
#[derive(Clone)]
pub struct Console {
    pub client: rpc::QueueClient,
    pub site: Arc<web::Site>,
    /// The resource directory given with `-f`, if any.
    pub files: Option<PathBuf>,
    /// The DNS resolver, or `None` for the system resolver.
    pub resolver: Option<dns::Resolver>,
}

/// The entries of the console's navigation menu.
pub const LINKS: &[Link] = &[
    link("Overview", "/"),
    link("Messages", "/messages"),
    link("Queue", "/queue"),
    link("Reports", "/reports"),
    link("Domains", "/domains"),
    link("Suppressions", "/suppressions"),
    link("Applications", "/applications"),
];

const fn link(title: &'static str, path: &'static str) -> Link {
    Link { title, path }
}

/// Returns a router for all console pages, without a fallback route.
pub fn router(console: Console) -> Router {
    Router::new()
        .route("/", get(overview::show))
        .route("/messages", get(messages::show))
        .route("/messages/{id}", get(message::show))
        .route("/messages/{id}/source", get(source::show))
        .route("/queue", get(queue::show))
        .route("/queue/confirm", get(actions::confirm))
        .route("/queue/act", post(actions::act))
        .route("/queue/pause", post(pauses::pause))
        .route("/queue/resume", post(pauses::resume))
        .merge(reports::routes())
        .merge(domains::routes())
        .merge(suppressions::routes())
        .merge(applications::routes())
        .layer(Extension(Arc::new(overview::Cache::default())))
        .with_state(console)
}
