//! The milter client against a scripted milter, and against real ones where they are installed.

mod chain;
mod changes;
mod protocol;
mod real;
mod scripted;
mod stages;
