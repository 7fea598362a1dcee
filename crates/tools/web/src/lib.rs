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

pub use chart::{Bar, Series, chart};
pub use components::{Tone, badge, copyable, empty, format_number, notice, stat, table, time};
pub use guard::{Guard, serve};
pub use login::Login;
pub use page::{Link, Page, Site};
pub use params::{Params, url};
