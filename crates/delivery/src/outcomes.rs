//! The driver of `lease::outcomes`: what is in hand, the journal, and the ways on which results leave.

use std::ops::DerefMut;
use std::sync::{Arc, Mutex, MutexGuard};

use lease::outcomes::{self, Admission, Next, Stores};
use lease::{FENCE, ItemId, LeasedItems, Stop};
use proto::v1;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use crate::attempt::{At, Work};
use crate::configured::Configured;
use crate::journal::{Error, Journal, Medium};
use crate::mutex::lock;
use crate::notice::{LeaseNotice, Notices};
use crate::outcome_log;
use crate::route::Hop;

/// The items in hand, and the ways on which their results leave.
pub(crate) struct Outcomes {
    leased: Mutex<LeasedItems>,
    journal: Mutex<Journal>,
    /// Credit worth giving became free.
    pub(crate) credit: Notify,
    configured: Arc<Configured>,
    leaving: CancellationToken,
    notices: Notices,
    settles: mpsc::UnboundedSender<v1::SettleRequest>,
}

impl Stores for &Outcomes {
    type Journal = Journal;

    fn leased(&mut self) -> impl DerefMut<Target = LeasedItems> {
        lock(&self.leased)
    }

    fn journal(&mut self) -> impl DerefMut<Target = Journal> {
        lock(&self.journal)
    }
}

impl Outcomes {
    pub(crate) fn new(
        journal: Journal,
        configured: Arc<Configured>,
        leaving: CancellationToken,
        notices: Notices,
        settles: mpsc::UnboundedSender<v1::SettleRequest>,
    ) -> Outcomes {
        let leased = LeasedItems::new(configured.config.fence_after.min(FENCE));
        Outcomes {
            leased: Mutex::new(leased),
            journal: Mutex::new(journal),
            credit: Notify::new(),
            configured,
            leaving,
            notices,
            settles,
        }
    }

    /// What this node has in hand.
    pub(crate) fn leased(&self) -> MutexGuard<'_, LeasedItems> {
        lock(&self.leased)
    }

    /// Whether an item gets an attempt. If not, it has been handed back.
    pub(crate) fn admit(&self, item: ItemId) -> bool {
        match outcomes::admit(&mut &*self, item, self.leaving.is_cancelled()) {
            Admission::Admitted => true,
            Admission::HandedBack(release) => {
                self.ask(release);
                false
            }
        }
    }

    /// The attempt's results are known: they go to the log, to the journal and to the queue.
    pub(crate) fn finish(&self, work: Work, results: Vec<v1::RecipientResult>, hop: Option<&Hop>) {
        count(&results);
        outcome_log::log(&work, &results, hop, self.configured.log_addresses());
        let results = work.request(0, 0, results);
        self.ask(outcomes::finish(&mut &*self, work.item, results));
    }

    /// Defers an item that was offered to no host.
    pub(crate) fn defer_untried(&self, work: Work, enhanced: &str, text: &str) {
        let result = At::default().deferred(enhanced, text);
        let results = work.all(&v1::RecipientResult {
            never_reached: true,
            ..result
        });
        self.finish(work, results, None);
    }

    /// Ends all attempts; the node leaves and has cut its connections.
    pub(crate) fn leave(&self) {
        let last = outcomes::leave(&mut &*self);
        for request in last.handed_back.into_iter().chain(last.in_doubt) {
            count(&request.results);
            self.ask(Some(request));
        }
    }

    /// Sends results on their way, and writes them down when a restart could else send the mail again.
    pub(crate) fn send_results(&self, request: v1::SettleRequest) {
        self.ask(Some(outcomes::write_down(&mut &*self, request)));
    }

    /// The results that a journal held: the shard's lease session waits for them.
    pub(crate) fn send_first(&self, request: v1::SettleRequest) {
        self.ask(Some(request));
    }

    /// The queue had an outcome for what it was asked. Gives what it is asked next.
    pub(crate) fn answered(&self, asked: v1::SettleRequest) -> Option<v1::SettleRequest> {
        let shard = asked.shard;
        match outcomes::answered(&mut &*self, asked) {
            Next::Again(request) => return Some(*request),
            Next::Over { first: true } => {
                self.notices.send(LeaseNotice::SettledFirst(shard));
            }
            Next::Over { first: false } => {}
        }
        None
    }

    /// Stops working on an item: hands it back, or, when it is no longer ours, forgets it.
    pub(crate) fn give_up(&self, item: ItemId, stop: Stop) {
        self.ask(outcomes::give_up(&mut &*self, item, stop));
    }

    /// Hands a grant back: the item counts no attempt and is due at once.
    pub(crate) fn release(&self, shard: u32, item: ItemId, token: u64, session: u64) {
        self.ask(Some(outcomes::release(shard, item, (token, session))));
    }

    /// The journal need not know of the item any more.
    pub(crate) fn forget(&self, item: ItemId) {
        outcomes::forget(&mut &*self, item);
    }

    /// Settles with the queue until it answers.
    fn ask(&self, request: Option<v1::SettleRequest>) {
        if let Some(request) = request {
            // The receiver lives as long as the node.
            let _ = self.settles.send(request);
        }
    }
}

impl<M: Medium> outcomes::Journal for Journal<M> {
    type Error = Error;

    fn sent_dot(&mut self, if_lost: &v1::SettleRequest) -> Result<(), Error> {
        Journal::sent_dot(self, if_lost)
    }

    fn knows(&self, item: ItemId) -> bool {
        Journal::knows(self, item)
    }

    fn kept(&self, item: ItemId) -> Option<v1::SettleRequest> {
        Journal::kept(self, item)
    }

    fn got(&mut self, results: &v1::SettleRequest) -> Result<(), Error> {
        Journal::got(self, results)
    }

    fn settled(&mut self, item: ItemId) -> Result<(), Error> {
        Journal::settled(self, item)
    }
}

/// Counts the results of an attempt.
fn count(results: &[v1::RecipientResult]) {
    let longest = results.iter().map(|result| result.total_ms).max();
    if let Some(ms) = longest {
        metrics::histogram!("postroad_attempt_seconds").record(f64::from(ms) / 1000.0);
    }
    let (mut delivered, mut deferred, mut failed, mut ambiguous) = (0u64, 0u64, 0u64, 0u64);
    for result in results {
        match result.verdict() {
            v1::Verdict::Delivered => delivered += 1,
            v1::Verdict::Failed => failed += 1,
            v1::Verdict::Deferred | v1::Verdict::Unspecified => deferred += 1,
        }
        ambiguous += u64::from(result.ambiguous);
    }
    for (count, label) in [
        (delivered, "delivered"),
        (deferred, "deferred"),
        (failed, "failed"),
    ] {
        if count > 0 {
            metrics::counter!("postroad_recipients_total", "verdict" => label).increment(count);
        }
    }
    if ambiguous > 0 {
        metrics::counter!("postroad_ambiguous_recipients_total").increment(ambiguous);
    }
}
