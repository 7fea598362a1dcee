//! DNS block lists (RFC 5782): which of the declared ones have a client, and what it and the next hop are told of that.

use std::net::{IpAddr, Ipv4Addr};

use dns::Resolver;
use futures::future::join_all;
use mail::Reply;
use policy::Refusal;
use resource::{BlockListAction, BlockListSettings};
use verify::blocklist::{BlockList, Listing};

use crate::outages::Outages;

/// Labels of a zone above which its first one is taken for a customer's key: public lists have three.
const PUBLIC_LABELS_MAX: usize = 3;
/// Octets of a first label above which it is taken for a key too.
const PUBLIC_LABEL_BYTES_MAX: usize = 15;

/// Asks the lists.
pub(crate) struct BlockLists {
    resolver: Resolver,
    outages: Outages,
}

/// A list has the client.
#[derive(Debug)]
pub(crate) struct BlockListHit {
    /// See [`public_name`].
    pub name: String,
    action: BlockListAction,
    client: IpAddr,
    answer: Ipv4Addr,
    /// What the list says of it.
    text: Option<String>,
}

impl BlockLists {
    pub fn new(resolver: Resolver) -> BlockLists {
        let outages = Outages::default();
        BlockLists { resolver, outages }
    }

    /// Asks all at once. A list that does not answer, or fails its controls, has nobody.
    pub async fn lookup(&self, lists: &[BlockListSettings], client: IpAddr) -> Vec<BlockListHit> {
        let answers = join_all(lists.iter().map(|list| self.lookup_one(list, client))).await;
        answers.into_iter().flatten().collect()
    }

    async fn lookup_one(
        &self,
        declared: &BlockListSettings,
        client: IpAddr,
    ) -> Option<BlockListHit> {
        let zone = &*declared.zone;
        let list = public_name(zone);
        let block_list = BlockList::new(zone, &declared.answers);
        let (word, found) = match block_list.check(&self.resolver, client).await {
            Listing::NotListed => ("not_listed", Ok(None)),
            Listing::Listed { answer, text } => ("listed", Ok(Some((answer, text)))),
            Listing::Unknown(reason) => ("unanswered", Err(reason)),
            Listing::Broken(reason) => ("broken", Err(reason)),
        };
        metrics::counter!("postroad_block_list_lookups_total", "list" => list.to_owned(), "answer" => word)
            .increment(1);
        match &found {
            Err(reason) if self.outages.record_failure(zone) => {
                let reason = reason.replace(zone, list);
                tracing::warn!(list, why = %reason, "the block list cannot be used, so it refuses and marks nobody");
            }
            Ok(_) if self.outages.record_success(zone) => {
                tracing::info!(list, "the block list works again")
            }
            _ => {}
        }
        let (answer, text) = found.ok()??;
        Some(BlockListHit {
            name: list.to_owned(),
            action: declared.action,
            client,
            answer,
            text: text.map(|text| text.replace(zone, list)),
        })
    }
}

impl BlockListHit {
    /// What the client hears at RCPT, if the list refuses.
    pub fn refusal(&self) -> Option<Refusal> {
        (self.action == BlockListAction::Reject).then(|| {
            let mut text = format!("{} is on the block list {}", self.client, self.name);
            if let Some(explanation) = &self.text {
                text = format!("{text}: {explanation}");
            }
            Refusal::from_reply(Reply::block_listed().with_text(text))
        })
    }

    /// The header field for mail that is taken all the same.
    pub fn header_field(&self) -> String {
        let (name, client, answer) = (&self.name, self.client, self.answer);
        format!("X-Postroad-Block-List: {name}; client={client}; answer={answer}\r\n")
    }
}

/// What a list is called in replies, fields, metrics and the log. The zone of a paid list begins with the customer's key.
fn public_name(zone: &str) -> &str {
    let is_long = zone.split('.').count() > PUBLIC_LABELS_MAX;
    match zone.split_once('.') {
        Some((first, rest)) if is_long || first.len() > PUBLIC_LABEL_BYTES_MAX => rest,
        _ => zone,
    }
}
