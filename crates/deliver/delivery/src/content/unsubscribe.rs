//! Decides whether a message gets one-click unsubscribe links (RFC 8058), and builds the header
//! fields for each recipient.

use std::sync::Arc;
use std::time::{Duration, Instant};

use message::header;
use proto::version::SEND_OPTIONS;
use resource::{Catalog, UnsubscribeSettings};
use rpc::QueueClient;
use rpc::client::{ClusterKey, KeyLoadError};
use suppression::{UNSUBSCRIBE_PATH, UnsubscribeKey, UnsubscribeLink, auto_suppressible_address};
use util::LogLimiter;

use crate::attempt::DeliveryItem;
use crate::content::body::BodyReadError;
use crate::content::{dkim, header_edit};
use crate::route::sender;

const UNSUBSCRIBE_FIELD_NAMES: [&str; 2] = ["List-Unsubscribe", "List-Unsubscribe-Post"];

static OLD_FORMAT_LOG: LogLimiter = LogLimiter::new(Duration::from_secs(60));

/// Returns true if the item's tenant and class have unsubscribe links in some domain. Only then is
/// it worth reading the message's header for [`find_settings`]. Inbound mail and bounces never get
/// links, because the suppression list applies only to mail that a tenant submitted.
pub(crate) fn may_need_links(catalog: &Catalog, work: &DeliveryItem) -> bool {
    work.handout.message.as_ref().is_some_and(|message| {
        message.has_principal
            && !message.is_report
            && !message.is_archive
            && catalog.class_has_unsubscribe_links(&message.tenant, &message.class)
    })
}

/// Returns the settings for the links of an item that [`may_need_links`], or `None` if it gets
/// none.
///
/// # Errors
/// The body is currently unreadable.
pub(crate) async fn find_settings(
    queue: &QueueClient,
    catalog: &Catalog,
    work: &DeliveryItem,
) -> Result<Option<Arc<UnsubscribeSettings>>, BodyReadError> {
    let header = dkim::read_original_header(queue, work).await?;
    let author = header.as_ref().and_then(|it| it.author_domain().ok());
    let settings = author
        .or_else(|| sender::return_path_domain(work))
        .and_then(|it| catalog.unsubscribe_settings(work.tenant(), work.traffic_class(), &it));
    let Some(settings) = settings else {
        return Ok(None);
    };
    let mut obstacle = header.map_or(Some("bad_header"), |it| obstacle_in_header(it.block()));
    if obstacle.is_none() && queue.current_topology().state_machine() < SEND_OPTIONS {
        obstacle = Some("old_format");
        if OLD_FORMAT_LOG.try_acquire(Instant::now()).is_some() {
            tracing::warn!(
                "sending mail without unsubscribe links, which need storage version \
                 {SEND_OPTIONS}; upgrade all nodes and run `postroad upgrade finish`"
            );
        }
    }
    if let Some(outcome) = obstacle {
        count_outcome(outcome);
        return Ok(None);
    }
    Ok(Some(settings.clone()))
}

/// Checks whether links can be added to a header. If not, returns the reason as the `outcome` label
/// of `postroad_unsubscribe_links_total`.
fn obstacle_in_header(block: &[u8]) -> Option<&'static str> {
    let is_ours = |name: &[u8]| {
        let mut names = UNSUBSCRIBE_FIELD_NAMES.iter();
        names.any(|ours| ours.as_bytes().eq_ignore_ascii_case(name))
    };
    let mut obstacle = None;
    for field in header::split_fields(block) {
        if header::field_name(field.whole).is_some_and(is_ours) {
            return Some("own_fields");
        }
        // A signature can list a field that is absent, and adding that field then breaks the
        // signature (RFC 6376 section 5.4).
        if field.has_name(b"DKIM-Signature") {
            let signed = header_edit::dkim_tag_value(field, "h");
            if signed
                .split(':')
                .any(|name| is_ours(name.trim().as_bytes()))
            {
                obstacle = Some("own_signature");
            }
        }
    }
    obstacle
}

/// Returns the header fields, with CRLF, for the item's next recipient. `None` if it gets no link.
///
/// # Errors
/// The key is currently unavailable.
pub(crate) async fn fields_for_next_recipient(
    key: &ClusterKey<UnsubscribeKey>,
    queue: &QueueClient,
    work: &DeliveryItem,
) -> Result<Option<Arc<str>>, KeyLoadError> {
    let (Some(settings), Some(recipient)) = (&work.unsubscribe, work.handout.recipients.first())
    else {
        return Ok(None);
    };
    let archive = settings.archive.as_ref();
    if archive.is_some_and(|it| it.to_string().eq_ignore_ascii_case(&recipient.address)) {
        return Ok(None);
    }
    let key = key.get(queue).await?;
    let token = auto_suppressible_address(&recipient.address).and_then(|address| {
        key.seal(&UnsubscribeLink {
            message: work.item.message,
            item: work.item.number,
            tenant: work.tenant().to_owned(),
            class: work.traffic_class().to_owned(),
            address,
        })
    });
    count_outcome(token.as_ref().map_or("bad_address", |_| "added"));
    Ok(token.map(|token| {
        let fields = format!(
            "List-Unsubscribe: <{}{UNSUBSCRIBE_PATH}{token}>\r\n\
             List-Unsubscribe-Post: List-Unsubscribe=One-Click\r\n",
            settings.url
        );
        fields.into()
    }))
}

fn count_outcome(outcome: &'static str) {
    metrics::counter!("postroad_unsubscribe_links_total", "outcome" => outcome).increment(1);
}
