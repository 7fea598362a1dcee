//! The mail from `sendmail` that is not in the queue yet, for `why` and `status`. The queue does
//! not know of it, so they read the spool directories of this machine.

use std::io::ErrorKind;
use std::path::Path;

use admin_client::gateway;
use message::{Mailbox, Ulid};
use serde_json::{Value, json};
use settings::Connection;
use spool::{
    PACKAGE_DATA_DIR, PACKAGE_SPOOL_DIR, PickupStatus, Spool, SpoolEntry, SpoolFile, known,
};
use terminal::table::{format_time_span, sanitize_for_terminal};
use util::clock::unix_ms;

/// Maximum files opened per directory, which bounds the time of a command.
const FILES_READ_MAX: usize = 10_000;
/// Maximum messages explained per directory. `mailq` lists all.
const MESSAGES_EXPLAINED_MAX: usize = 10;

/// Which messages a command asks about.
#[derive(Clone, Copy, Debug)]
pub enum SpoolSelection<'a> {
    All,
    Message(Ulid),
    /// Those to this domain, and those whose domain the file does not tell.
    Destination(&'a str),
}

/// The selected mail in one spool directory.
#[derive(Debug)]
struct SpoolView {
    directory: String,
    has_reader: bool,
    /// Why the directory cannot be listed.
    error: Option<String>,
    /// Includes the files beyond [`FILES_READ_MAX`], whether they are selected or not.
    messages: usize,
    refused: usize,
    oldest_ms: Option<u64>,
    explained: Vec<WaitingMessage>,
}

#[derive(Debug)]
struct WaitingMessage {
    entry: SpoolEntry,
    is_refused: bool,
    reason: String,
}

/// The spool directories of the relay that a command is connected to.
#[derive(Debug)]
pub struct SpoolReport(Vec<SpoolView>);

impl SpoolReport {
    pub fn read(connection: &Connection, selection: SpoolSelection<'_>) -> SpoolReport {
        let spools = find_spools(connection);
        let views = spools.iter().map(|it| SpoolView::read(it, selection));
        SpoolReport(views.collect())
    }

    /// Returns true if it is certain that no selected mail waits.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(SpoolView::is_empty)
    }

    pub fn has_mail(&self) -> bool {
        self.0.iter().any(|view| view.messages > 0)
    }

    /// Returns a line for each directory with mail.
    pub fn summary(&self) -> String {
        let views = self.0.iter().filter(|view| !view.is_empty());
        views.map(SpoolView::summary).collect()
    }

    /// Like [`SpoolReport::summary`], with a line for each of the oldest messages.
    pub fn explanation(&self) -> String {
        let mut text = String::new();
        for view in self.0.iter().filter(|view| !view.is_empty()) {
            text += &view.summary();
            for WaitingMessage { entry, reason, .. } in &view.explained {
                let reason = sanitize_for_terminal(reason);
                text += &format!("  {} of user ID {}: {reason}\n", entry.id, entry.owner);
            }
        }
        text
    }

    pub fn to_json(&self) -> Value {
        let message = |it: &WaitingMessage| {
            json!({
                "id": it.entry.id.to_string(), "user_id": it.entry.owner,
                "arrived_ms": it.entry.arrived_ms, "refused": it.is_refused, "reason": it.reason,
            })
        };
        let view = |it: &SpoolView| {
            json!({
                "directory": it.directory, "has_reader": it.has_reader, "error": it.error,
                "messages": it.messages, "refused": it.refused, "oldest_ms": it.oldest_ms,
                "oldest": it.explained.iter().map(message).collect::<Value>(),
            })
        };
        self.0.iter().map(view).collect()
    }
}

/// Returns the directories that `postroad up` has recorded, or else the one that `sendmail` uses.
fn find_spools(connection: &Connection) -> Vec<Spool> {
    if gateway::queue_client().is_some() {
        return Vec::new();
    }
    let is_up = connection.queue.is_empty();
    let known = is_up.then(|| known::read(admin_client::selected_data_dir(connection)));
    if let Some(known) = known.filter(|known| !known.is_empty()) {
        return known;
    }
    match std::env::var_os("POSTROAD_SPOOL") {
        Some(dir) if dir.is_empty() => Vec::new(),
        Some(dir) => vec![Spool::new(dir)],
        None => {
            let spool = Spool::new(PACKAGE_SPOOL_DIR);
            // Another `postroad up` on this machine has nothing to do with the package's mail.
            let is_own = !is_up || connection.data == Path::new(PACKAGE_DATA_DIR);
            Vec::from_iter((is_own && spool.incoming_dir().exists()).then_some(spool))
        }
    }
}

impl SpoolView {
    fn read(spool: &Spool, selection: SpoolSelection<'_>) -> SpoolView {
        let (mut entries, error) = match spool.list() {
            Ok(listing) => (listing.messages, None),
            Err(error) => (Vec::new(), Some(error.to_string())),
        };
        if let SpoolSelection::Message(id) = selection {
            entries.retain(|entry| entry.id == id);
        }
        let unread = entries.len().saturating_sub(FILES_READ_MAX);
        let read = entries.into_iter().take(FILES_READ_MAX);
        let read = read.filter_map(|entry| WaitingMessage::read(spool, entry, selection));
        let mut waiting: Vec<WaitingMessage> = read.collect();
        SpoolView {
            directory: spool.root().display().to_string(),
            has_reader: spool.has_reader(),
            error,
            messages: waiting.len() + unread,
            refused: waiting.iter().filter(|it| it.is_refused).count(),
            oldest_ms: waiting.iter().map(|it| it.entry.arrived_ms).min(),
            explained: {
                waiting.truncate(MESSAGES_EXPLAINED_MAX);
                waiting
            },
        }
    }

    fn is_empty(&self) -> bool {
        self.messages == 0 && self.error.is_none()
    }

    fn summary(&self) -> String {
        let directory = sanitize_for_terminal(&self.directory);
        if let Some(error) = &self.error {
            return format!("cannot read the spool directory {directory}: {error}\n");
        }
        let (messages, refused, now_ms) = (self.messages, self.refused, unix_ms());
        let age = format_time_span(now_ms.saturating_sub(self.oldest_ms.unwrap_or(now_ms)));
        let advice = if self.has_reader {
            "`mailq` lists them"
        } else {
            "no relay reads it, so start one with --spool"
        };
        format!(
            "{messages} message(s) from sendmail wait in the spool directory {directory} \
             ({refused} refused, the oldest for {age}); {advice}\n"
        )
    }
}

impl WaitingMessage {
    /// Returns `None` if the message is gone or not selected.
    fn read(
        spool: &Spool,
        entry: SpoolEntry,
        selection: SpoolSelection<'_>,
    ) -> Option<WaitingMessage> {
        let is_selected = |address: &str| match (selection, Mailbox::parse(address, true)) {
            (SpoolSelection::Destination(name), Ok(mailbox)) => {
                mailbox.destination().as_str() == name
            }
            _ => true,
        };
        let (is_refused, reason) = match SpoolFile::open(spool, entry) {
            Ok(file) => {
                let mut pending = file.pending_recipients();
                let (position, first) = pending.find(|(_, it)| is_selected(&it.address))?;
                let reason = match file.status.describe(position) {
                    reason if reason.is_empty() => "not picked up yet".into(),
                    reason => reason,
                };
                (
                    file.status.is_refused,
                    format!("to {}: {reason}", first.address),
                )
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return None,
            Err(error) => (
                PickupStatus::of_unreadable(spool, entry.id).is_refused,
                PickupStatus::describe_unreadable(spool, entry.id, &error),
            ),
        };
        Some(WaitingMessage {
            entry,
            is_refused,
            reason,
        })
    }
}
