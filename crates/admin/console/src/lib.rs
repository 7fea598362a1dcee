//! The web console. Its pages make the same calls as the commands, with the same rights.

use std::path::PathBuf;
use std::sync::Arc;

use axum::routing::{get, post};
use axum::{Extension, Router};
use web::NavLink;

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
mod reputation;
mod source;
mod suppressions;

pub use message::timeline;

/// State shared by all console pages.
#[derive(Clone)]
pub struct ConsoleState {
    /// The connection to the queue, whose rights every page has.
    pub client: rpc::QueueClient,
    /// The label and menu around every page.
    pub site: Arc<web::SiteLayout>,
    /// The resource directory given with `-f`, if any.
    pub files: Option<PathBuf>,
    /// The DNS resolver, or `None` for the system resolver.
    pub resolver: Option<dns::Resolver>,
}

/// The entries of the console's navigation menu.
pub const NAV_LINKS: &[NavLink] = &[
    nav_link("Overview", "/"),
    nav_link("Messages", "/messages"),
    nav_link("Queue", "/queue"),
    nav_link("Reports", "/reports"),
    nav_link("Reputation", "/reputation"),
    nav_link("Domains", "/domains"),
    nav_link("Suppressions", "/suppressions"),
    nav_link("Applications", "/applications"),
];

const fn nav_link(title: &'static str, path: &'static str) -> NavLink {
    NavLink { title, path }
}

/// Returns a router for all console pages, without a fallback route.
pub fn router(console: ConsoleState) -> Router {
    Router::new()
        .route("/", get(overview::show_overview))
        .route("/messages", get(messages::show_event_search))
        .route("/messages/{id}", get(message::show_message))
        .route("/messages/{id}/source", get(source::show_source))
        .route("/queue", get(queue::show_queue))
        .route("/queue/confirm", get(actions::show_confirmation))
        .route("/queue/act", post(actions::handle_action_form))
        .route("/queue/pause", post(pauses::handle_pause_form))
        .route("/queue/resume", post(pauses::handle_resume_form))
        .merge(reports::routes())
        .merge(reputation::routes())
        .merge(domains::routes())
        .merge(suppressions::routes())
        .merge(applications::routes())
        .layer(Extension(Arc::new(overview::OverviewCache::default())))
        .with_state(console)
}
