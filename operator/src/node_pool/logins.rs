//! Determines whether an edge pool's clients must log in, including the default for submission
//! listeners without `auth`. Pure.
//!
//! New pools require a login on those listeners. Pools that predate the field do not, because
//! clients that relay by network would be rejected.

use k8s_openapi::api::apps::v1::Deployment;
use kube::ResourceExt;
use resource::{AuthUse, EdgePoolSpec, EdgePoolStatus, Listener, ListenerProtocol};
use serde_json::{Value, json};

use crate::conditions::{ConditionsBuilder, Reason, find};
use crate::names::UNSET_AUTH_POLICY_ANNOTATION;

/// The condition that reports whether logins are required.
pub const LOGIN_REQUIRED_CONDITION_TYPE: &str = "LoginRequired";

/// The behavior of submission listeners whose `auth` is unset. It is persisted in the annotation
/// [`UNSET_AUTH_POLICY_ANNOTATION`] on the pool's Deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsetAuthPolicy {
    /// A login is required.
    Require,
    /// A login is optional, because the pool is older than the listeners' `auth` field.
    Offer,
}

impl UnsetAuthPolicy {
    /// Determines how a pool treats an unset `auth`. A Deployment without the annotation predates
    /// that field. If the Deployment was deleted, the pool's status distinguishes an old pool from
    /// a new one.
    pub fn detect(deployment: Option<&Deployment>, status: &EdgePoolStatus) -> UnsetAuthPolicy {
        let before =
            match deployment {
                Some(found) => {
                    let kept = found.annotations().get(UNSET_AUTH_POLICY_ANNOTATION);
                    kept.is_none_or(|kept| *kept != UnsetAuthPolicy::Require.annotation_value())
                }
                None => find(&status.conditions, LOGIN_REQUIRED_CONDITION_TYPE).is_some_and(
                    |condition| condition.reason == Reason::LoginNotStated.status_string(),
                ),
            };
        if before {
            UnsetAuthPolicy::Offer
        } else {
            UnsetAuthPolicy::Require
        }
    }

    fn annotation_value(self) -> String {
        format!("{self:?}")
    }

    /// Records this policy for an unset `auth` as an annotation on the pool's Deployment, without
    /// changing its pods.
    pub fn annotate_deployment(self, deployment: &mut Value) {
        deployment["metadata"]["annotations"][UNSET_AUTH_POLICY_ANNOTATION] =
            json!(self.annotation_value());
    }

    /// Returns a listener's effective `auth` setting.
    fn effective_auth(self, listener: &Listener) -> AuthUse {
        match (listener.auth, self) {
            (None, UnsetAuthPolicy::Require) if is_submission_listener(listener) => {
                AuthUse::Required
            }
            _ => listener.auth(),
        }
    }

    /// Returns the spec with the effective login settings.
    pub fn with_login_fields(self, mut spec: EdgePoolSpec) -> EdgePoolSpec {
        for listener in &mut spec.listeners {
            let auth = self.effective_auth(listener);
            // Leave defaults unset, since every version that knows the field reads them the same
            // way.
            if auth != listener.auth() {
                listener.auth = Some(auth);
            }
        }
        spec
    }

    /// Sets the pool's `LoginRequired` condition.
    pub fn set_condition(self, spec: &EdgePoolSpec, conditions: &mut ConditionsBuilder<'_>) {
        let all = spec.listeners.iter();
        let all: Vec<&Listener> = all.filter(|one| is_submission_listener(one)).collect();
        let open = all.iter().copied();
        let open = open.filter(|one| self.effective_auth(one) != AuthUse::Required);
        let open: Vec<&Listener> = open.collect();
        let names = |listeners: &[&Listener]| {
            let names = listeners.iter().map(|listener| listener.name.as_str());
            names.collect::<Vec<_>>().join(", ")
        };
        let free = format!(
            "clients in a RelayDomain's allowed networks can send without authentication on these \
             listeners: {}",
            names(&open)
        );
        let (required, reason, text) = match () {
            () if all.is_empty() => {
                let text = "the pool has no submission listener";
                (true, Reason::AsDeclared, text.to_owned())
            }
            () if open.is_empty() => {
                let text = format!(
                    "authentication is required on these listeners: {}",
                    names(&all)
                );
                (true, Reason::AsDeclared, text)
            }
            () if open.iter().any(|one| one.auth.is_none()) => {
                let text = format!(
                    "{free}; auth is not set on a listener because the pool was \
                 created before that field existed. To require a login, set auth: Required"
                );
                (false, Reason::LoginNotStated, text)
            }
            () => (false, Reason::LoginOptional, free),
        };
        conditions.set(LOGIN_REQUIRED_CONDITION_TYPE, required, reason, text);
    }
}

fn is_submission_listener(listener: &Listener) -> bool {
    match listener.protocol {
        // HTTP always requires a key.
        ListenerProtocol::SMTP | ListenerProtocol::HTTP => false,
        ListenerProtocol::Submission | ListenerProtocol::Submissions => true,
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use resource::{Condition, EdgePool};

    use super::*;
    use crate::node_pool::client_address::{ClientAddressSource, UnsetAddressPolicy};
    use crate::node_pool::edge;
    use crate::node_pool::tests::{default_cluster, edge_pool};
    use crate::pool::build;

    fn pool_with_submission_listener(submission: Value) -> EdgePool {
        let mut listener = json!({"name": "submission", "protocol": "Submission", "port": 587});
        for (field, value) in submission.as_object().into_iter().flatten() {
            listener[field] = value.clone();
        }
        edge_pool(
            json!({"listeners": [{"name": "smtp", "protocol": "SMTP", "port": 25}, listener]}),
        )
    }

    fn deployment_with_auth_policy(
        pool: &EdgePool,
        missing: Option<UnsetAuthPolicy>,
    ) -> Deployment {
        let name = edge::pool_identity(pool, "mail");
        let mut deployment =
            edge::build_deployment(pool, &default_cluster(), &name, "image:1", "q:7100");
        let source = ClientAddressSource::resolve(&pool.spec, UnsetAddressPolicy::Refuse);
        source.apply_to_deployment(
            &pool.spec,
            UnsetAddressPolicy::Refuse,
            None,
            false,
            &mut deployment,
        );
        if let Some(missing) = missing {
            missing.annotate_deployment(&mut deployment);
        }
        serde_json::from_value(deployment).expect("a Deployment")
    }

    fn login_conditions(pool: &EdgePool, missing: UnsetAuthPolicy) -> Vec<Condition> {
        let mut conditions = ConditionsBuilder::new(&[], Some(1), Timestamp::UNIX_EPOCH);
        missing.set_condition(&pool.spec, &mut conditions);
        conditions.finish(&[LOGIN_REQUIRED_CONDITION_TYPE])
    }

    fn auth(pool: &EdgePool, missing: UnsetAuthPolicy) -> Option<AuthUse> {
        missing.with_login_fields(pool.spec.clone()).listeners[1].auth
    }

    #[test]
    fn only_new_pools_require_login_by_default() {
        let pool = pool_with_submission_listener(json!({}));
        let new = UnsetAuthPolicy::detect(None, &EdgePoolStatus::default());
        assert_eq!(auth(&pool, new), Some(AuthUse::Required));
        assert_eq!(
            login_conditions(&pool, new)[0].reason,
            Reason::AsDeclared.status_string()
        );
        let running = deployment_with_auth_policy(&pool, Some(new));
        assert_eq!(
            UnsetAuthPolicy::detect(Some(&running), &EdgePoolStatus::default()),
            new
        );

        let old = UnsetAuthPolicy::detect(
            Some(&deployment_with_auth_policy(&pool, None)),
            &EdgePoolStatus::default(),
        );
        assert_eq!(old, UnsetAuthPolicy::Offer);
        assert_eq!(auth(&pool, old), None, "its file does not change");
        let status = EdgePoolStatus {
            conditions: login_conditions(&pool, old),
            ..EdgePoolStatus::default()
        };
        assert!(status.conditions[0].message.contains("submission"));
        // Simulate a deleted Deployment: the status alone must preserve the legacy behavior.
        assert_eq!(UnsetAuthPolicy::detect(None, &status), old);
        assert_eq!(
            UnsetAuthPolicy::detect(
                Some(&deployment_with_auth_policy(&pool, Some(old))),
                &status
            ),
            old
        );
    }

    #[test]
    fn explicit_auth_applies_to_every_pool() {
        for (written, is_required) in [("Off", false), ("Optional", false), ("Required", true)] {
            let pool = pool_with_submission_listener(json!({"auth": written}));
            for missing in [UnsetAuthPolicy::Require, UnsetAuthPolicy::Offer] {
                let auth = auth(&pool, missing).expect("older programs do not know it");
                assert_eq!(format!("{auth:?}"), written);
                let condition = &login_conditions(&pool, missing)[0];
                assert_eq!(
                    condition.reason == Reason::AsDeclared.status_string(),
                    is_required,
                    "{condition:?}"
                );
            }
        }
    }

    /// The oldest pool file must have no login fields, or an edge that keeps an older image would
    /// fail to start.
    #[test]
    fn versions_without_logins_can_read_their_pool_file() {
        let pool = pool_with_submission_listener(
            json!({"auth": "Required", "clearTextLoginNetworks": ["10.0.0.0/8"]}),
        );
        let file = json!(resource::edge_pool_for_release(
            &pool.spec,
            resource::Release::One
        ))
        .to_string();
        assert!(
            !file.contains("auth") && !file.contains("clearText"),
            "{file}"
        );
        let name = edge::pool_identity(&pool, "mail");
        let with_login_fields =
            json!(UnsetAuthPolicy::Offer.with_login_fields(pool.spec.clone())).to_string();
        assert!(
            with_login_fields.contains("clearTextLoginNetworks"),
            "{with_login_fields}"
        );
        let files = build::pool_config_map(
            &name,
            &json!([]),
            &[file.clone(), with_login_fields.clone(), with_login_fields],
        );
        let names: Vec<&String> = files["data"].as_object().expect("files").keys().collect();
        assert_eq!(names, [".pool-2", "pool.yaml"]);
        let files = build::pool_config_map(&name, &json!([]), &[&file; 3].map(String::clone));
        assert_eq!(files["data"].as_object().expect("files").len(), 1);
    }
}
