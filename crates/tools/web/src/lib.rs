//! Code shared by the console and the development inbox: page layout, components and request
//! checks.
//!
//! Pages are rendered on the server and work without JavaScript.

mod chart;
mod components;
mod guard;
mod login;
mod page;
mod params;

pub use chart::{BarGroup, Series, chart};
pub use components::{
    StatusTone, badge, copyable, empty, format_number, notice, stat, table, time,
};
pub use guard::{AccessGuard, serve};
pub use login::LoginSecrets;
pub use page::{NavLink, Page, SiteLayout};
pub use params::{FormParams, url_with_query};
