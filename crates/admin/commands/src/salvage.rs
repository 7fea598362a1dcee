//! `postroad queue salvage`: extracts mail from a data directory on which a queue node can no
//! longer start.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use data_dir::permissions;
use queue::ItemState;
use queue_node::salvage::{SalvageError, SalvagedMessage, salvage};
use serde_json::{Value, json};
use settings::Salvage;
use terminal::{Failure, ProgressLine};

/// Name of the scratch directory for copies of the queue node's metadata. The directory is removed
/// when the salvage ends.
const SCRATCH_DIR_NAME: &str = ".work";

/// The counts and losses of a `postroad queue salvage` run.
#[derive(Default)]
struct SalvageResults {
    written: u64,
    /// Envelopes of the messages whose content is unreadable.
    lost: Vec<Value>,
}

/// Writes out the readable messages and lists the others. Exits with code 1 if anything is
/// unreadable.
pub fn run(settings: &Salvage) -> Result<(), Failure> {
    let out = &settings.out;
    if !settings.data.join("log").is_dir() {
        return Err(Failure::usage(format!(
            "{} is not a queue node's data directory: it has no `log` subdirectory; `postroad up` stores queue node data in DIR/queue-N",
            settings.data.display()
        )));
    }
    permissions::create_private_dir(out)?;
    if fs::read_dir(out)
        .map_err(|e| path_error(out, e))?
        .next()
        .is_some()
    {
        return Err(Failure::usage(format!(
            "output directory {} is not empty; specify a new or empty directory",
            out.display()
        )));
    }
    let work = out.join(SCRATCH_DIR_NAME);
    fs::create_dir(&work).map_err(|e| path_error(&work, e))?;
    let mut found = SalvageResults::default();
    let mut progress = ProgressLine::start("Salvaging messages", None);
    let salvaged = salvage(&settings.data, &work, |message| {
        progress.advance(1);
        found.save_message(out, message)
    });
    drop(progress);
    let problems = salvaged.map_err(Failure::failed)?;
    fs::remove_dir_all(&work).map_err(|e| path_error(&work, e))?;
    let summary = json!({
        "data": settings.data.display().to_string(), "written": found.written, "lost": found.lost, "problems": problems,
    });
    let report = out.join("salvage.json");
    write(&report, format!("{summary:#}\n").as_bytes()).map_err(Failure::failed)?;
    println!(
        "{} messages written to {}; {} messages with unreadable content; {} other problems; see {}",
        found.written,
        out.display(),
        found.lost.len(),
        problems.len(),
        report.display()
    );
    for problem in problems.iter().take(10) {
        println!("  {problem}");
    }
    for lost in found.lost.iter().take(10) {
        println!(
            "  lost: {} from {}: {}",
            lost["message"], lost["return_path"], lost["lost"]
        );
    }
    if found.lost.is_empty() && problems.is_empty() {
        Ok(())
    } else {
        Err(Failure::Failed(
            "some data could not be read; if the queue has other replicas, they still have that \
             data"
                .to_owned(),
        ))
    }
}

impl SalvageResults {
    fn save_message(&mut self, out: &Path, message: SalvagedMessage) -> Result<(), SalvageError> {
        let mut envelope = envelope_json(&message);
        match &message.body {
            Ok(body) => {
                write(&out.join(format!("{}.eml", message.id)), body)?;
                self.written += 1;
            }
            Err(reason) => {
                envelope["lost"] = json!(reason.to_string());
                self.lost.push(envelope.clone());
            }
        }
        let text = message::escape::multi_line(&format!("{envelope:#}\n")).into_owned();
        write(&out.join(format!("{}.json", message.id)), text.as_bytes())
    }
}

fn envelope_json(found: &SalvagedMessage) -> Value {
    let message = &found.message;
    let items: Vec<Value> = found
        .items
        .iter()
        .map(|(id, item, recipients)| {
            let recipients: Vec<Value> = recipients
                .iter()
                .map(|recipient| {
                    let result = recipient.result.as_ref();
                    let reply = result.map(|r| {
                        let text = message::EnhancedCode::prefix_text(&r.enhanced, &r.text);
                        format!("{} {text}", r.code)
                    });
                    json!({
                        "address": &*recipient.address,
                        "original_address": recipient.original_address.as_deref(),
                        "verdict": result.map(|r| format!("{:?}", r.verdict)),
                        "reply": reply,
                    })
                })
                .collect();
            json!({
                "item": id.number, "destination": item.destination.to_string(),
                "state": format_item_state(&item.state), "attempts": item.attempts,
                "reason": &*item.reason, "recipients": recipients,
                "return_path": &**item.envelope_sender(message),
            })
        })
        .collect();
    let mut envelope = json!({
        "message": found.id.to_string(), "tenant": &*message.tenant, "class": &*message.class,
        "return_path": &*message.return_path, "arrived_ms": message.arrived.0, "expires_ms": message.expires.0,
        "size": message.size, "digest": format!("{:?}", message.digest), "eight_bit": message.eight_bit,
        "smtputf8": message.smtputf8, "is_report": message.is_dsn, "items": items,
    });
    if let Some(schedule) = message.schedule {
        envelope["send_at_ms"] = json!(schedule.send_at.0);
    }
    let annotations = found.annotations.clone().unwrap_or_default();
    if !annotations.original_sender.is_empty() {
        envelope["original_sender"] = json!(&*annotations.original_sender);
    }
    if let Some(labels) = annotations.labels {
        envelope["tags"] = labels.tags().collect();
        envelope["metadata"] = labels.metadata().collect();
        envelope["subject"] = json!(labels.subject());
    }
    envelope
}

/// Formats an item's state for the envelope file. Scripts may parse this text, so it does not
/// depend on the names of Rust types.
fn format_item_state(state: &ItemState) -> String {
    match state {
        ItemState::Waiting { due } => format!("Waiting {{ due: Timestamp({}) }}", due.0),
        ItemState::Leased {
            session,
            token,
            deadline,
        } => format!(
            "Leased {{ session: LeaseSessionId({}), token: Token({}), deadline: Timestamp({}) }}",
            session.0, token.0, deadline.0
        ),
        ItemState::Held { reason } => format!("Held {{ reason: {reason:?} }}"),
        ItemState::Settled => "Settled".to_owned(),
    }
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), SalvageError> {
    let written = File::create(path).and_then(|mut file| {
        file.write_all(bytes)?;
        file.sync_all()
    });
    written.map_err(|source| SalvageError::Io {
        path: path.to_owned(),
        source,
    })
}

fn path_error(path: &Path, error: std::io::Error) -> Failure {
    Failure::Failed(format!("{}: {error}", path.display()))
}
