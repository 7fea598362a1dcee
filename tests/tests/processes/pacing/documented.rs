//! Fake providers that behave as Gmail, Microsoft, Yahoo and Orange are known to. The reply texts
//! and their sources are with the built-in provider data in `crates/cluster/resource/src/pacing`.
//!
//! None of the four publishes a rate, so all rates and bursts here are assumed, as are all
//! connection limits but Orange's. Where no penalty duration is published, none is modelled: a
//! persistent sender gets each token as it becomes available.

use std::time::{Duration, Instant};

use harness::mailbox::{MxLayout, ProviderResponse, ProviderScript, SmtpSessionStep};

/// Assumed time for a provider to accept a message, including the round trip.
const PROVIDER_REPLY_DELAY: Duration = Duration::from_millis(150);
/// Assumed burst size of each provider, in messages. `SUSTAINED_MESSAGES_PER_SECOND` is the
/// sustained rate in messages per second.
const BURST_MESSAGES: u32 = 300;
const SUSTAINED_MESSAGES_PER_SECOND: u32 = 3;
/// Assumed connection limit of Gmail, Microsoft and Yahoo. Equals Postfix's default per domain, so
/// that its default does not exceed it.
const PROVIDER_CONNECTION_LIMIT: usize = 20;

/// Google asks senders to pause this long after a 4.7.28. The fake assumes that it rejects mail for
/// the same time.
const GMAIL_PENALTY_DURATION: Duration = Duration::from_secs(600);
/// Maximum messages per connection, as published by Yahoo.
const YAHOO_MESSAGES_PER_CONNECTION: usize = 20;
/// Maximum concurrent connections, as recommended by Orange. The fake assumes that Orange enforces
/// this and its recommended messages per connection.
const ORANGE_CONNECTION_LIMIT: usize = 2;
const ORANGE_MESSAGES_PER_CONNECTION: usize = 100;

const GMAIL_RATE_REPLY: &str = "421-4.7.28 Gmail has detected an unusual rate of email. To protect our users from\r\n\
     421 4.7.28 spam, email has been temporarily rate limited.";
const GMAIL_CONNECTIONS_REPLY: &str = "421 4.7.0 Try again later, closing connection.";
const MICROSOFT_RATE_REPLY: &str = "451 4.7.650 The mail server [127.0.0.1] has been temporarily rate limited due to IP reputation. \
     For e-mail delivery information, see https://aka.ms/postmaster (S775)";
const MICROSOFT_CONNECTIONS_REPLY: &str =
    "421 RP-003 The sending IP exceeded a connection limit tied to reputation.";
const YAHOO_VOLUME_REPLY: &str = "421 4.7.0 [TSS04] Messages from 127.0.0.1 temporarily deferred due to unexpected volume or user \
     complaints - 4.16.55.1; see https://postmaster.yahooinc.com/error-codes";
const ORANGE_CONNECTIONS_REPLY: &str = "421 mwinf5c79 ME Trop de connexions, veuillez verifier votre configuration. \
     Too many connections, slow down. OFR005_104 [104]";
const ORANGE_RATE_REPLY: &str =
    "421 Service refuse. Veuillez essayer plus tard. Service refused, please try later. OFR004_105";

/// Returns a message count that exceeds a provider's allowance for `minutes` by a third.
pub fn message_count_above_allowance(minutes: u32) -> u64 {
    u64::from(BURST_MESSAGES + SUSTAINED_MESSAGES_PER_SECOND * 60 * minutes) * 4 / 3
}

/// A token bucket that begins full.
struct TokenBucket {
    tokens: f64,
    updated_at: Instant,
}

impl TokenBucket {
    fn new() -> TokenBucket {
        TokenBucket {
            tokens: f64::from(BURST_MESSAGES),
            updated_at: Instant::now(),
        }
    }

    /// Takes a token if there is one. A refusal costs none.
    fn try_take_token(&mut self, now: Instant) -> bool {
        let earned =
            (now - self.updated_at).as_secs_f64() * f64::from(SUSTAINED_MESSAGES_PER_SECOND);
        self.tokens = (self.tokens + earned).min(f64::from(BURST_MESSAGES));
        self.updated_at = now;
        let granted = self.tokens >= 1.0;
        if granted {
            self.tokens -= 1.0;
        }
        granted
    }
}

fn provider_script(
    name: &str,
    hosts: &[&str],
    behaviour: impl FnMut(SmtpSessionStep, Instant) -> ProviderResponse + Send + 'static,
) -> ProviderScript {
    ProviderScript {
        name: name.to_owned(),
        mx: MxLayout::Shared(hosts.iter().map(|host| (*host).to_owned()).collect()),
        delay: PROVIDER_REPLY_DELAY,
        behaviour: Box::new(behaviour),
    }
}

/// Returns the Gmail fake, which rejects after the final dot. Attempts during the penalty do not
/// extend it.
fn fake_gmail() -> ProviderScript {
    let hosts = [
        "gmail-smtp-in.l.google.com",
        "alt1.gmail-smtp-in.l.google.com",
        "alt2.gmail-smtp-in.l.google.com",
    ];
    let (mut allowance, mut refused_until) = (TokenBucket::new(), Instant::now());
    provider_script("gmail", &hosts, move |step, now| match step {
        SmtpSessionStep::Greeting { open } if open > PROVIDER_CONNECTION_LIMIT => {
            ProviderResponse::Refuse(GMAIL_CONNECTIONS_REPLY)
        }
        SmtpSessionStep::Message if now < refused_until => {
            ProviderResponse::Refuse(GMAIL_RATE_REPLY)
        }
        SmtpSessionStep::Message if !allowance.try_take_token(now) => {
            refused_until = now + GMAIL_PENALTY_DURATION;
            ProviderResponse::Refuse(GMAIL_RATE_REPLY)
        }
        _ => ProviderResponse::Take,
    })
}

fn fake_microsoft() -> ProviderScript {
    let hosts = [
        "hotmail-com.olc.protection.outlook.com",
        "outlook-com.olc.protection.outlook.com",
    ];
    let mut allowance = TokenBucket::new();
    provider_script("microsoft", &hosts, move |step, now| match step {
        SmtpSessionStep::Greeting { open } if open > PROVIDER_CONNECTION_LIMIT => {
            ProviderResponse::Refuse(MICROSOFT_CONNECTIONS_REPLY)
        }
        SmtpSessionStep::Mail { .. } if !allowance.try_take_token(now) => {
            ProviderResponse::Refuse(MICROSOFT_RATE_REPLY)
        }
        _ => ProviderResponse::Take,
    })
}

fn fake_yahoo() -> ProviderScript {
    let hosts = [
        "mta5.am0.yahoodns.net",
        "mta6.am0.yahoodns.net",
        "mta7.am0.yahoodns.net",
    ];
    let mut allowance = TokenBucket::new();
    provider_script("yahoo", &hosts, move |step, now| match step {
        SmtpSessionStep::Greeting { open } if open > PROVIDER_CONNECTION_LIMIT => {
            ProviderResponse::Refuse(YAHOO_VOLUME_REPLY)
        }
        SmtpSessionStep::Mail { delivered } if delivered >= YAHOO_MESSAGES_PER_CONNECTION => {
            ProviderResponse::HangUp
        }
        SmtpSessionStep::Mail { .. } if !allowance.try_take_token(now) => {
            ProviderResponse::Refuse(YAHOO_VOLUME_REPLY)
        }
        _ => ProviderResponse::Take,
    })
}

fn fake_orange() -> ProviderScript {
    let hosts = ["smtp-in.orange.fr", "smtp-in2.orange.fr"];
    let mut allowance = TokenBucket::new();
    provider_script("orange", &hosts, move |step, now| match step {
        SmtpSessionStep::Greeting { open } if open > ORANGE_CONNECTION_LIMIT => {
            ProviderResponse::Refuse(ORANGE_CONNECTIONS_REPLY)
        }
        SmtpSessionStep::Mail { delivered } if delivered >= ORANGE_MESSAGES_PER_CONNECTION => {
            ProviderResponse::HangUp
        }
        SmtpSessionStep::Mail { .. } if !allowance.try_take_token(now) => {
            ProviderResponse::Refuse(ORANGE_RATE_REPLY)
        }
        _ => ProviderResponse::Take,
    })
}

/// Returns new instances of the Gmail, Microsoft, Yahoo and Orange fakes.
pub fn all_provider_scripts() -> Vec<ProviderScript> {
    vec![fake_gmail(), fake_microsoft(), fake_yahoo(), fake_orange()]
}
