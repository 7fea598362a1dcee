//! Reserves recipients against a smart host's daily quota. The control group stores one counter
//! document per account, so the count is shared by all delivery nodes and survives restarts.
//! For warm-up it counts in the same way what each source address sends to each provider.

use std::ops::Bound;

use bytes::Bytes;
use prost::Message;
use proto::v1;
use queue::config::Configuration;
use replica::wire::config::put_from_request;
use resource::document::{RESERVED_RECIPIENTS_PREFIX, sha256};
use tokio::sync::oneshot;
use tonic::Status;
use util::clock::unix_ms;

use super::GrpcServices;
use super::admin::await_response;
use crate::event::{ConfigWriteCall, StateThreadEvent};
use crate::recipient_quota::{self, QuotaReservationResult};

/// The config writer name under which the smart host recipient counters are stored.
const CONFIG_WRITER_NAME: &str = "postroad-reserved-recipients";
/// Maximum length in bytes of a smart host account name.
const ACCOUNT_BYTES_MAX: usize = 64;
/// Maximum attempts to store one recipient reservation. The write can conflict with another made
/// around a leader change.
const MAX_RESERVATION_WRITE_ATTEMPTS: usize = 3;
/// Maximum expired account documents deleted with each write.
const MAX_DELETES_PER_WRITE: usize = 20;

impl GrpcServices {
    pub(super) async fn reserve_smart_host_quota(
        &self,
        request: v1::ReserveRecipientsRequest,
    ) -> Result<v1::ReserveRecipientsResponse, Status> {
        self.check_source_address(&request.source_address)?;
        let good = |account: &str| account.bytes().all(|b| b.is_ascii_alphanumeric());
        if !(1..=ACCOUNT_BYTES_MAX).contains(&request.account.len()) || !good(&request.account) {
            let text = "invalid smart host account name: expected 1 to 64 letters and digits";
            return Err(Status::invalid_argument(text));
        }
        // Serialize config writes, because each write must name the previous revision.
        let _turn = self.config_write_lock.lock().await;
        let mut last_error = String::new();
        for _ in 0..MAX_RESERVATION_WRITE_ATTEMPTS {
            if self
                .config_broadcaster
                .subscribe_revision()
                .borrow()
                .is_none()
            {
                return Ok(not_leader_response(self.control_leader_redirect()));
            }
            let now_ms = unix_ms();
            let read = |all: &Configuration| plan_recipient_reservation(all, &request, now_ms);
            let (granted, put) = match self.config_broadcaster.read(read) {
                Ok(chosen) => chosen,
                Err(more_at_ms) => {
                    return Ok(v1::ReserveRecipientsResponse {
                        more_at_ms,
                        ..Default::default()
                    });
                }
            };
            let put = put_from_request(put).map_err(|error| Status::internal(error.to_string()))?;
            let (to, answer) = oneshot::channel();
            let call = ConfigWriteCall { put, answer: to };
            let _ = self.mailboxes.state.send(StateThreadEvent::Put(call));
            let answer = await_response(answer).await?;
            if let Some(not_leader) = answer.not_leader {
                return Ok(not_leader_response(not_leader));
            }
            if answer.outcome() == v1::PutConfigOutcome::Accepted {
                return Ok(v1::ReserveRecipientsResponse {
                    granted,
                    ..Default::default()
                });
            }
            last_error = answer.text;
        }
        Err(Status::unavailable(format!(
            "failed to update the recipient count for a smart host's quota: {last_error}"
        )))
    }
}

fn not_leader_response(leader: v1::NotLeader) -> v1::ReserveRecipientsResponse {
    v1::ReserveRecipientsResponse {
        not_leader: Some(leader),
        ..Default::default()
    }
}

/// Returns the number of recipients granted and the config write that records it.
///
/// # Errors
/// The quota is exhausted until the returned time.
fn plan_recipient_reservation(
    all: &Configuration,
    request: &v1::ReserveRecipientsRequest,
    now_ms: u64,
) -> Result<(u32, v1::PutConfigCommand), u64> {
    let kept = |body: &Bytes| v1::ReservedRecipients::decode(&**body).unwrap_or_default();
    let account = &request.account;
    let key = match request.source_address.replace(':', "-").as_str() {
        "" => format!("{RESERVED_RECIPIENTS_PREFIX}smart-host/{account}"),
        address => format!("{RESERVED_RECIPIENTS_PREFIX}warm-up/{account}.{address}"),
    };
    let held = all.documents().get(key.as_str());
    let before = held.map_or_else(Default::default, |held| kept(&held.document.body));
    let (granted, after) =
        match recipient_quota::reserve(before, request.limit, request.wanted, now_ms) {
            QuotaReservationResult::Some(granted, after) => (granted, after),
            QuotaReservationResult::RetryAt(more_at_ms) => return Err(more_at_ms),
        };
    let ours = all.documents().range::<str, _>((
        Bound::Included(RESERVED_RECIPIENTS_PREFIX),
        Bound::Unbounded,
    ));
    let ours = ours.take_while(|(key, _)| key.starts_with(RESERVED_RECIPIENTS_PREFIX));
    let over = ours.filter(|(other, held)| {
        let is_over =
            || recipient_quota::all_reservations_expired(&kept(&held.document.body), now_ms);
        ***other != *key && is_over()
    });
    let body = Bytes::from(after.encode_to_vec());
    let document = v1::ConfigDocument {
        sha256: Bytes::copy_from_slice(&sha256(&body)),
        body,
        audience: v1::ConfigAudience::Queue.into(),
        generation: 0,
        key: key.clone(),
    };
    let put = v1::PutConfigCommand {
        writer: CONFIG_WRITER_NAME.to_owned(),
        expected: all
            .writers()
            .get(CONFIG_WRITER_NAME)
            .map_or(0, |one| one.revision),
        deletes: over
            .take(MAX_DELETES_PER_WRITE)
            .map(|(key, _)| key.to_string())
            .collect(),
        upserts: vec![document],
        ..Default::default()
    };
    Ok((granted, put))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 60 * 60 * 1000;

    #[test]
    fn quotas_are_per_account_and_source_address_and_expire_after_a_day() {
        let mut all = Configuration::default();
        let mut revision = 0;
        let mut ask = |name: &str, wanted, hour: u64| {
            let (account, source_address) = name.split_once(" from ").unwrap_or((name, ""));
            let request = v1::ReserveRecipientsRequest {
                account: account.into(),
                limit: 100,
                wanted,
                source_address: source_address.into(),
            };
            let (granted, put) = plan_recipient_reservation(&all, &request, hour * HOUR_MS).ok()?;
            revision += 1;
            all.apply(revision, &put_from_request(put).unwrap())
                .unwrap();
            Some((granted, all.documents().len()))
        };
        assert_eq!(ask("a", 90, 1_000), Some((90, 1)));
        assert_eq!(ask("b", 90, 1_001), Some((90, 2)));
        assert_eq!(ask("a", 90, 1_002), Some((10, 2)));
        assert_eq!(ask("a", 1, 1_003), None);
        assert_eq!(ask("b", 90, 1_100), Some((90, 1)));
        assert_eq!(ask("b from 192.0.2.1", 100, 1_101), Some((100, 2)));
        assert_eq!(ask("b from 2001:db8::1", 100, 1_101), Some((100, 3)));
        assert_eq!(ask("b from 192.0.2.1", 1, 1_102), None);
    }
}
