//! Sans-IO state machines for the server and client sides of SMTP (RFC 5321).
//!
//! The calling code, called the driver, handles sockets, clocks, DNS and TLS. [`server::Session`]
//! and [`client::Session`] share one interface:
//!
//! * `feed(bytes, now)`: passes in received bytes.
//! * `answer(answer, now)`: passes in the driver's answer to a question from the session.
//! * `tick(now)`: advances the clock.
//! * `drain()`: returns the next action. After each of the other calls, call it until it returns
//!   `Wait` or `Close`.
//!
//! While a question is pending, the session buffers input up to [`limits::INPUT_BYTES_MAX`], and
//! `wants_read()` tells the driver whether to read. That is the only backpressure.

pub mod client;
pub mod command;
pub mod dot;
pub mod extension;
pub mod limits;
pub mod line;
mod line_ends;
pub mod server;
