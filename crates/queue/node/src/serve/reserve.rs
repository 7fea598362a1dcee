//! Reserves recipients against a smart host's daily quota. The control group stores one counter
//! document per account, so the count is shared by all delivery nodes and survives restarts.
//! Warm-up allowances work the same way, with one document per source address and provider.

use std::ops::Bound;

use bytes::Bytes;
use prost::Message;
use proto::v1;
use queue::config::{Configuration, StoredDocument};
use replica::wire::config::put_from_request;
use resource::WARM_UP_STEPS_MAX;
use resource::document::{RESERVED_RECIPIENTS_PREFIX, sha256};
use tokio::sync::oneshot;
use tonic::Status;
use util::clock::unix_ms;

use super::GrpcServices;
use super::admin::await_response;
use crate::event::{ConfigWriteCall, StateThreadEvent};
use crate::recipient_quota::{self, QuotaReservationResult};
use crate::warm_up;

/// The config writer name under which the recipient counters are stored.
const CONFIG_WRITER_NAME: &str = "postroad-reserved-recipients";
/// Maximum length in bytes of the name of a smart host account or a provider.
const ACCOUNT_BYTES_MAX: usize = 64;
/// Maximum length in bytes of a tenant's name, which is a DNS label.
const TENANT_BYTES_MAX: usize = 63;
/// Maximum attempts to store one recipient reservation. The write can conflict with another made
/// around a leader change.
const MAX_RESERVATION_WRITE_ATTEMPTS: usize = 3;
/// Maximum expired account documents deleted with each write.
const MAX_DELETES_PER_WRITE: usize = 20;

impl GrpcServices {
    pub(super) async fn reserve_daily_quota(
        &self,
        request: v1::ReserveRecipientsRequest,
    ) -> Result<v1::ReserveRecipientsResponse, Status> {
        self.check_source_address(&request.source_address)?;
        check_request(&request)?;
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
            let plan = |all: &Configuration| plan_reservation(all, &request, now_ms);
            let (response, put) = self.config_broadcaster.read(plan);
            let Some(put) = put else {
                return Ok(response);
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
                return Ok(response);
            }
            last_error = answer.text;
        }
        Err(Status::unavailable(format!(
            "failed to update the daily recipient count: {last_error}"
        )))
    }
}

fn not_leader_response(leader: v1::NotLeader) -> v1::ReserveRecipientsResponse {
    v1::ReserveRecipientsResponse {
        not_leader: Some(leader),
        ..Default::default()
    }
}

fn check_request(request: &v1::ReserveRecipientsRequest) -> Result<(), Status> {
    let is_warm_up = !request.source_address.is_empty();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || is_warm_up && byte == b'-';
    let account = &request.account;
    if !(1..=ACCOUNT_BYTES_MAX).contains(&account.len()) || !account.bytes().all(is_allowed) {
        return Err(Status::invalid_argument(if is_warm_up {
            "invalid provider name: expected 1 to 64 letters, digits and hyphens"
        } else {
            "invalid smart host account name: expected 1 to 64 letters and digits"
        }));
    }
    if request.tenant.len() > TENANT_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "invalid tenant name: expected at most {TENANT_BYTES_MAX} bytes"
        )));
    }
    let is_valid = |schedule: &v1::WarmUpSchedule| {
        (1..=WARM_UP_STEPS_MAX).contains(&schedule.allowances.len())
            && !schedule.allowances.contains(&0)
    };
    if is_warm_up && !request.schedule.as_ref().is_some_and(is_valid) {
        return Err(Status::invalid_argument(format!(
            "invalid warm-up schedule: expected 1 to {WARM_UP_STEPS_MAX} allowances above 0"
        )));
    }
    Ok(())
}

/// Returns the response to a request, and the config write that must be committed before the
/// response is sent.
fn plan_reservation(
    all: &Configuration,
    request: &v1::ReserveRecipientsRequest,
    now_ms: u64,
) -> (v1::ReserveRecipientsResponse, Option<v1::PutConfigCommand>) {
    if request.source_address.is_empty() {
        plan_smart_host_reservation(all, request, now_ms)
    } else {
        plan_warm_up_reservation(all, request, now_ms)
    }
}

fn plan_smart_host_reservation(
    all: &Configuration,
    request: &v1::ReserveRecipientsRequest,
    now_ms: u64,
) -> (v1::ReserveRecipientsResponse, Option<v1::PutConfigCommand>) {
    let prefix = format!("{RESERVED_RECIPIENTS_PREFIX}smart-host/");
    let key = format!("{prefix}{}", request.account);
    let mut response = v1::ReserveRecipientsResponse::default();
    let before = read_counter(all, &key);
    match recipient_quota::reserve(before, request.limit, request.wanted, now_ms) {
        QuotaReservationResult::RetryAt(more_at_ms) => {
            response.more_at_ms = more_at_ms;
            (response, None)
        }
        QuotaReservationResult::Some(granted, after) => {
            response.granted = granted;
            let expired = read_counters(all, &prefix)
                .filter(|(_, one)| recipient_quota::all_reservations_expired(one, now_ms));
            let put = write_counter(all, &key, &after, expired.map(|(key, _)| key));
            (response, Some(put))
        }
    }
}

fn plan_warm_up_reservation(
    all: &Configuration,
    request: &v1::ReserveRecipientsRequest,
    now_ms: u64,
) -> (v1::ReserveRecipientsResponse, Option<v1::PutConfigCommand>) {
    let prefix = warm_up_key_prefix();
    let address = request.source_address.replace(':', "-");
    let key = format!("{prefix}{}.{address}", request.account);
    let before: v1::WarmUpProgress = read_counter(all, &key);
    let (granted, after) = warm_up::reserve(before.clone(), request, now_ms);
    let status = warm_up::status(after.clone(), request, now_ms);
    let response = v1::ReserveRecipientsResponse {
        not_leader: None,
        granted,
        more_at_ms: status.more_at_ms,
        warm_up: Some(status),
    };
    // Nodes also ask periodically while they have no mail. Such a request must not create a
    // document, or an expired one would be written again after each deletion.
    let must_write = after != before && !warm_up::has_expired(&after, now_ms);
    let put = must_write.then(|| {
        // Finding the expired documents means decoding all of them. That is too slow for every
        // write, so do it only when a day of this warm-up starts or ends.
        let is_new_day = after.day_started_ms != before.day_started_ms;
        let others = is_new_day.then(|| read_counters(all, &prefix));
        let others = others.into_iter().flatten();
        let expired = others.filter(|(_, one)| warm_up::has_expired(one, now_ms));
        write_counter(all, &key, &after, expired.map(|(key, _)| key))
    });
    (response, put)
}

/// Returns the status of every warm-up that has sent mail recently.
pub(super) fn list_warm_ups(all: &Configuration, now_ms: u64) -> Vec<v1::WarmUpStatus> {
    read_counters(all, &warm_up_key_prefix())
        .filter(|(_, one)| !warm_up::has_expired(one, now_ms))
        .map(|(_, one)| warm_up::status(one, &Default::default(), now_ms))
        .collect()
}

fn warm_up_key_prefix() -> String {
    format!("{RESERVED_RECIPIENTS_PREFIX}warm-up/")
}

fn decode_counter<M: Message + Default>(stored: &StoredDocument) -> M {
    M::decode(&*stored.document.body).unwrap_or_default()
}

fn read_counter<M: Message + Default>(all: &Configuration, key: &str) -> M {
    let stored = all.documents().get(key);
    stored.map(decode_counter).unwrap_or_default()
}

fn read_counters<'a, M: Message + Default>(
    all: &'a Configuration,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, M)> {
    all.documents()
        .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
        .take_while(move |(key, _)| key.starts_with(prefix))
        .map(|(key, stored)| (&**key, decode_counter(stored)))
}

/// Returns the config write that stores one counter and deletes some expired ones.
fn write_counter<'a>(
    all: &Configuration,
    key: &str,
    counter: &impl Message,
    expired: impl Iterator<Item = &'a str>,
) -> v1::PutConfigCommand {
    let body = Bytes::from(counter.encode_to_vec());
    let document = v1::ConfigDocument {
        sha256: Bytes::copy_from_slice(&sha256(&body)),
        body,
        audience: v1::ConfigAudience::Queue.into(),
        generation: 0,
        key: key.to_owned(),
    };
    v1::PutConfigCommand {
        writer: CONFIG_WRITER_NAME.to_owned(),
        expected: all
            .writers()
            .get(CONFIG_WRITER_NAME)
            .map_or(0, |one| one.revision),
        deletes: expired
            .filter(|other| *other != key)
            .take(MAX_DELETES_PER_WRITE)
            .map(str::to_owned)
            .collect(),
        upserts: vec![document],
        ..Default::default()
    }
}

#[cfg(test)]
mod simulation;

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 60 * 60 * 1000;

    fn request(name: &str, wanted: u32) -> v1::ReserveRecipientsRequest {
        let (account, source_address) = name.split_once(" from ").unwrap_or((name, ""));
        v1::ReserveRecipientsRequest {
            account: account.into(),
            limit: 100,
            wanted,
            source_address: source_address.into(),
            schedule: Some(v1::WarmUpSchedule {
                allowances: vec![100],
                max_deferral_percent: 10,
            }),
            ..Default::default()
        }
    }

    #[test]
    fn quotas_are_per_account_and_source_address_and_expire() {
        let mut all = Configuration::default();
        let mut revision = 0;
        let mut ask = |name: &str, wanted, hour: u64| {
            let (response, put) = plan_reservation(&all, &request(name, wanted), hour * HOUR_MS);
            revision += 1;
            all.apply(revision, &put_from_request(put?).unwrap())
                .unwrap();
            Some((response.granted, all.documents().len()))
        };
        assert_eq!(ask("a", 90, 1_000), Some((90, 1)));
        assert_eq!(ask("b", 90, 1_001), Some((90, 2)));
        assert_eq!(ask("a", 90, 1_002), Some((10, 2)));
        assert_eq!(ask("a", 1, 1_003), None);
        assert_eq!(ask("b", 90, 1_100), Some((90, 1)));
        assert_eq!(ask("b from 192.0.2.1", 0, 1_101), None);
        assert_eq!(ask("b from 192.0.2.1", 100, 1_101), Some((100, 2)));
        assert_eq!(ask("b from 2001:db8::1", 100, 1_101), Some((100, 3)));
        assert_eq!(ask("b from 192.0.2.1", 1, 1_102), None);
        // A warm-up's document is kept longer than a smart host's counter, but it is deleted after
        // a month without mail.
        assert_eq!(ask("a", 1, 1_500), Some((1, 3)));
        assert_eq!(ask("c from 192.0.2.1", 1, 1_500), Some((1, 4)));
        assert_eq!(ask("c from 192.0.2.1", 1, 2_000), Some((1, 2)));
    }

    #[test]
    fn invalid_requests_are_refused() {
        assert!(check_request(&request("t-online from 192.0.2.1", 1)).is_ok());
        assert!(check_request(&request("t-online", 1)).is_err());
        assert!(check_request(&request("a/b from 192.0.2.1", 1)).is_err());
        for allowances in [vec![], vec![0], vec![1; WARM_UP_STEPS_MAX + 1]] {
            let mut request = request("gmail from 192.0.2.1", 1);
            request.schedule.as_mut().unwrap().allowances = allowances;
            assert!(check_request(&request).is_err());
        }
    }
}
