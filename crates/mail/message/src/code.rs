//! All SMTP replies that the server sends, with their enhanced status codes and RFC references.

use crate::reply::{EnhancedCode, Reply};

macro_rules! table {
    ($($(#[$doc:meta])* $name:ident = $code:literal ($class:literal, $subject:literal, $detail:literal) $text:literal,
        $cause:literal, $remedy:literal;)*) => {
        impl Reply {
            $($(#[$doc])* pub fn $name() -> Reply {
                Reply::new($code, Some(EnhancedCode::new($class, $subject, $detail)), $text)
            })*
        }

        /// Every reply that the server sends, as (constructor, cause, remedy). The remedy is empty
        /// for positive replies.
        pub const REPLIES: &[(fn() -> Reply, &str, &str)] = &[$((Reply::$name, $cause, $remedy)),*];
    };
}

table! {
    /// The reply to QUIT (RFC 5321 4.1.1.10).
    bye = 221 (2, 0, 0) "closing connection",
        "QUIT",
        "";
    /// The reply to NOOP and RSET (RFC 5321 4.1.1.5, 4.1.1.9).
    ok = 250 (2, 0, 0) "ok",
        "NOOP, RSET",
        "";
    /// The sender in MAIL is accepted (RFC 5321 4.1.1.2; X.1.0 in RFC 3463 3.2).
    sender_ok = 250 (2, 1, 0) "sender ok",
        "MAIL",
        "";
    /// The recipient in RCPT is accepted (RFC 5321 4.1.1.3; X.1.5 in RFC 3463 3.2).
    recipient_ok = 250 (2, 1, 5) "recipient ok",
        "RCPT",
        "";
    /// The reply to a BDAT chunk without LAST (RFC 3030 section 2).
    chunk_ok = 250 (2, 0, 0) "chunk received",
        "BDAT without LAST: the message is not queued yet",
        "";
    /// The reply to VRFY, which does not reveal whether the address exists (RFC 5321 3.5.3, 7.3).
    cannot_verify = 252 (2, 5, 0) "cannot verify, but will take mail and try to deliver it",
        "VRFY: Postroad does not tell which addresses exist",
        "";
    /// The reply to HELP (RFC 5321 4.1.1.8).
    help = 214 (2, 0, 0) "HELO EHLO MAIL RCPT DATA BDAT RSET NOOP VRFY HELP QUIT STARTTLS AUTH: see RFC 5321",
        "HELP",
        "";
    /// The message is committed to the queue (RFC 5321 4.1.1.4). For the 354 reply that precedes
    /// the content and has no enhanced code (RFC 2034 section 4), see [`Reply::start_mail_input`].
    committed = 250 (2, 0, 0) "queued",
        "End of the message, as `queued as ID`: it is on the disks of a majority of queue replicas",
        "";
    /// The message is queued, but with a lower priority than MT-PRIORITY requested (RFC 6710 4.1).
    /// The text of an X.3.6 reply must begin with the new priority.
    priority_lowered = 250 (2, 3, 6) "0 is the priority of this message, queued",
        "End of the message, as `queued as ID`: it is taken, but not with the [priority](../submission.md#priority) that MAIL asked for",
        "";
    /// The node is shutting down and not accepting mail (RFC 5321 3.8, 4.2.2).
    shutting_down = 421 (4, 3, 2) "not taking mail now, try again",
        "The node is being stopped.",
        "Nothing: clients come again, to another node.";
    /// The limit on concurrent sessions is reached, either in total or for this client address.
    too_many_sessions = 421 (4, 7, 0) "too many sessions, try again later",
        "The node has as many sessions as it may, in all or from this client address.",
        "Raise `limits.connections` or `limits.connectionsPerSource` of the EdgePool, or add edge nodes. The metric `postroad_refused_sessions_total` says which limit it was.";
    /// No configuration is available yet.
    no_configuration = 421 (4, 3, 2) "no configuration yet, try again",
        "Nothing is declared yet, or the node has not received it yet.",
        "Declare a RelayDomain: [configuration](../configuration.md). `/readyz` of the node says what it waits for.";
    /// A trusted proxy sent no PROXY protocol header.
    proxy_header_missing = 421 (4, 3, 5) "this server expects a PROXY protocol header from your address",
        "The client's address is in `proxyProtocol.trustedNetworks`, and its connection does not begin with a PROXY protocol header.",
        "Switch the header on at the proxy, or take the address out of the list: [client addresses](../client-addresses.md).";
    /// The session exceeded its error limit (RFC 5321 4.3.2).
    too_many_errors = 421 (4, 7, 0) "too many errors",
        "The client had more than 20 commands refused in one session, or sent more than 100 that carry no mail.",
        "Look at the refusals in the edge's log, and correct the client.";
    /// The session exceeded its limit on transactions or on commands that carry no mail.
    too_many_commands = 421 (4, 7, 0) "too many commands, connect again",
        "The client sent as many messages, or as much at once, over one connection as it may.",
        "Nothing: clients connect again.";
    /// Timed out waiting for a command (RFC 5321 4.5.3.2.7).
    timeout = 421 (4, 4, 2) "no input for too long",
        "The client sent nothing for five minutes.",
        "Nothing: clients connect again. Otherwise look for a firewall that drops packets.";
    /// Message content slower than the minimum rate.
    too_slow = 421 (4, 4, 2) "message content comes too slowly",
        "The client sends a message at less than 512 octets a second.",
        "Check the network between the client and the edge.";
    /// The client sent input before the server's greeting (RFC 5321 3.1).
    early_talker = 554 (5, 5, 0) "input came before the greeting",
        "The client sent a command before the greeting.",
        "Let the client wait for the greeting, or set `greetingPauseSeconds` of the EdgePool to 0.";
    /// Unknown command (RFC 5321 4.2.4).
    unknown_command = 500 (5, 5, 1) "command not recognized",
        "The command is not one of SMTP.",
        "Correct the client. A web browser or a TLS client on a port without TLS gets this too.";
    /// The command line exceeds the length limit (RFC 5321 4.5.3.1.4).
    line_too_long = 500 (5, 5, 2) "line too long",
        "A command line has more than 2048 octets, or one of a login more than 12,288.",
        "Correct the client.";
    /// Arguments that do not parse (RFC 5321 4.2.2).
    bad_arguments = 501 (5, 5, 4) "syntax error in arguments",
        "The arguments of the command cannot be read.",
        "Correct the client.";
    /// Malformed BDAT (RFC 3030 section 2). The chunk length is unknown, so the session is closed.
    bad_chunk = 501 (5, 5, 4) "BDAT takes a size and optionally LAST, closing connection",
        "The arguments of BDAT cannot be read, so the edge cannot tell content from commands.",
        "Correct the client, or add `CHUNKING` to `disabledExtensions` of the EdgePool.";
    /// MT-PRIORITY is invalid or repeated (RFC 6710 4.1).
    bad_priority = 501 (5, 5, 2) "MT-PRIORITY takes one number from -9 to 9",
        "MAIL has MT-PRIORITY twice, or with a value that is no number from -9 to 9. `+1`, `01` and `-0` are not allowed.",
        "Correct the client.";
    /// HELO or EHLO without a name (RFC 5321 4.1.1.1).
    bad_hello = 501 (5, 5, 4) "HELO and EHLO need a host name or address literal",
        "EHLO or HELO has no host name or address.",
        "Set the host name that the client announces.";
    /// MAIL with an invalid address (RFC 3463 3.2, X.1.7).
    bad_sender = 501 (5, 1, 7) "bad sender address syntax",
        "The sender's address is not valid; the text says why.",
        "Correct the address in the program that sends.";
    /// RCPT with an invalid address (RFC 3463 3.2, X.1.3).
    bad_recipient = 501 (5, 1, 3) "bad recipient address syntax",
        "The recipient's address is not valid; the text says why.",
        "Correct the address in the program that sends.";
    /// The command is recognized but not offered (RFC 5321 4.2.4).
    not_implemented = 502 (5, 5, 1) "command not implemented",
        "The command is known and not offered here: AUTH on a listener without logins, STARTTLS without a certificate, BDAT where CHUNKING is disabled, or EXPN.",
        "AUTH: use a port for submission, or set `auth` of the EdgePool's listener. STARTTLS: [TLS](../tls.md).";
    /// A command out of order (RFC 5321 4.1.4).
    bad_sequence = 503 (5, 5, 1) "bad sequence of commands",
        "The command does not belong here, as RCPT before MAIL.",
        "Correct the client. After a refused greeting only QUIT is taken.";
    /// DATA without an accepted recipient (RFC 5321 3.3; RFC 2920 3.1).
    no_recipients = 554 (5, 5, 1) "no valid recipients",
        "DATA or BDAT, and no recipient was accepted.",
        "Look at the replies to RCPT.";
    /// MAIL or RCPT with a parameter that we do not offer (RFC 5321 4.1.1.11).
    unknown_parameter = 555 (5, 5, 4) "parameter not recognized or not implemented",
        "MAIL or RCPT has a parameter that the reply to EHLO does not offer.",
        "Correct the client: it may only use what is offered.";
    /// SMTPUTF8 is needed for this address (RFC 6531 3.5).
    smtputf8_needed = 553 (5, 6, 7) "a non-ASCII address needs SMTPUTF8",
        "An address is not ASCII, and the client did not ask for SMTPUTF8.",
        "Use a client with SMTPUTF8, or the ASCII form of the domain (`xn--...`).";
    /// Relaying is not permitted (RFC 3463 3.8).
    relay_denied = 550 (5, 7, 1) "relaying denied",
        "No RelayDomain takes mail to the recipient's domain, and none permits this client to send as the sender's domain.",
        "Declare the domain with `inbound`, or the client's network in `outbound.networks`: [configuration](../configuration.md). The edge's log names client and sender.";
    /// The recipient's local part has `%`, `!` or `@`, which a downstream server could interpret as
    /// another address.
    routed_recipient = 550 (5, 7, 1) "relaying denied: the local part names another destination",
        "The recipient has `%`, `!` or `@` in its local part, and the client may not send for the tenant of that domain. The domain's mail server could forward such mail to anybody.",
        "Send to the final address. The tenant's own clients may use such addresses.";
    /// A network rule would permit the client, but the EdgePool's `clientAddress` field is not set.
    client_address_missing = 550 (5, 7, 1) "relaying denied: networks permit nobody until EdgePool.spec.clientAddress is stated",
        "`clientAddress` of the EdgePool is not set, so `networks` permit no client.",
        "Set it: [client addresses](../client-addresses.md).";
    /// Temporary (4xx) form of `client_address_missing`: the EdgePool's `clientAddress` field is
    /// not set, and the pool was created before that field existed.
    client_address_deferred = 451 (4, 7, 1) "try again later: networks permit nobody until EdgePool.spec.clientAddress is stated",
        "`clientAddress` of the EdgePool is not set, at a pool that is older than the field.",
        "Set it: [client addresses](../client-addresses.md). Clients come again meanwhile.";
    /// The domain is served here, but the recipient does not exist (RFC 5321 3.3; RFC 3463 3.2,
    /// X.1.1).
    unknown_recipient = 550 (5, 1, 1) "no such recipient",
        "The domain says which addresses it has, and this address is not among them.",
        "Correct the address, or add it to `inbound.recipients` of the RelayDomain: [configuration](../configuration.md).";
    /// The transaction exceeds the recipient limit (RFC 5321 4.5.3.1.10).
    too_many_recipients = 452 (4, 5, 3) "too many recipients, send the rest in another transaction",
        "The transaction has as many recipients as one may have.",
        "Nothing: clients send the rest in another transaction. `limits.recipients` of the EdgePool is the limit.";
    /// The recipient belongs to a different tenant or traffic class than the first recipient, and
    /// must be sent in a separate transaction.
    other_tenant = 452 (4, 5, 3) "send this recipient in another transaction",
        "The recipient belongs to another tenant or class than the first one of the transaction.",
        "Nothing: clients send it again in another transaction.";
    /// STARTTLS must come first (RFC 3207 section 4).
    starttls_required = 530 (5, 7, 0) "must issue STARTTLS first",
        "The listener takes mail under TLS only.",
        "Switch STARTTLS on in the client, or set `tls.mode` of the listener to `Optional` (`--require-starttls`).";
    /// The reply to STARTTLS, after which the TLS handshake begins (RFC 3207 section 4).
    ready_for_tls = 220 (2, 0, 0) "ready to start TLS",
        "STARTTLS: the handshake follows",
        "";
    /// Authentication succeeded (RFC 4954 section 6).
    auth_ok = 235 (2, 7, 0) "authentication successful",
        "AUTH, or the last step of a login",
        "";
    /// Invalid credentials (RFC 4954 section 6).
    auth_failed = 535 (5, 7, 8) "authentication failed: wrong user name or password",
        "No account has this user name and password, or it may not log in from the client's address. Clients are not told which; the edge's log says it.",
        "Correct the user name and password in the client. `postroad account` makes accounts and further passwords.";
    /// The account is suspended (enhanced code X.7.13: disabled).
    account_suspended = 535 (5, 7, 13) "this account is suspended",
        "The password is right, and `state` of the SubmissionAccount is `Suspended`.",
        "Set it to `Active` when the reason is gone.";
    /// The login cannot be checked now (RFC 4954 section 6).
    auth_unavailable = 454 (4, 7, 0) "cannot check the login now, try again later",
        "The node cannot check the login now; the edge's log has the cause.",
        "Nothing if it passes: clients log in again.";
    /// The client must authenticate before sending mail (RFC 4954 section 6).
    auth_required = 530 (5, 7, 0) "authentication required",
        "The listener takes mail only after a login.",
        "Give the client a user name and a password: `postroad account add` makes them.";
    /// A login needs TLS (RFC 4954 section 6).
    auth_needs_tls = 538 (5, 7, 11) "encryption required: begin TLS before the login",
        "The client wants to log in over a connection without TLS, where others can read the password.",
        "Switch TLS on in the client. For a device that has none: `clearTextLoginNetworks` of the EdgePool's listener.";
    /// The client cancelled authentication (RFC 4954 section 4).
    auth_cancelled = 501 (5, 7, 0) "authentication cancelled",
        "The client gave up its login.",
        "Look at the client's log: most often it has no password for this server.";
    /// The client's response is invalid base64, or invalid for the mechanism (RFC 4954 section 4).
    auth_malformed = 501 (5, 5, 2) "cannot read this authentication response",
        "What the client sent to log in is not what the mechanism asks for, or no base64.",
        "Let the client use another mechanism, such as PLAIN.";
    /// A mechanism that is not offered (RFC 4954 section 4).
    auth_mechanism = 504 (5, 5, 4) "authentication mechanism not offered",
        "The client wants to log in by a mechanism that the reply to EHLO does not name, such as CRAM-MD5 or NTLM.",
        "Choose another one in the client: PLAIN, which many programs call “normal password”.";
    /// The account may not use the envelope sender address (RFC 6409 section 6.1).
    sender_not_owned = 553 (5, 7, 1) "this login may not send as this address",
        "The account may not send from the address in MAIL FROM.",
        "Let the program send from an address of the account, or add the address or its domain to `senders` of the SubmissionAccount.";
    /// The account may not use the author address in From. Sent after the content.
    author_not_owned = 550 (5, 7, 1) "this login may not send mail whose From is this address",
        "The From or Sender field names an address that the account may not send from, or [is ambiguous](../submission.md#the-author-of-an-accounts-mail).",
        "Let the program write an address of the account into From, or add the address or its domain to `senders` of the SubmissionAccount.";
    /// The account has changed since login (RFC 5321 3.8).
    account_changed = 421 (4, 7, 0) "this account has changed, connect and log in again",
        "The account was changed, suspended or deleted after the client had logged in.",
        "Nothing: clients connect again. If the account is suspended, they hear so.";
    /// An account or network exceeded its hourly limit (RFC 3463 3.8).
    rate_exceeded = 451 (4, 7, 1) "too much mail in one hour, try again later",
        "The account or network has sent as many messages, or to as many recipients, as it may in an hour.",
        "Find out what sends so much. If it is right: raise `limits` of the SubmissionAccount, or `outbound.limits` of the RelayDomain.";
    /// Above the SIZE limit, at MAIL or while reading (RFC 1870 section 6).
    too_large = 552 (5, 3, 4) "message too large",
        "The message is larger than `limits.messageSize` of the EdgePool.",
        "Send a smaller one, or raise the limit (128Mi at most).";
    /// The header block exceeds its size limit.
    header_too_large = 552 (5, 3, 4) "header block too large",
        "The header of the message is too large.",
        "Correct the program that sends: most often it repeats a field.";
    /// A text line beyond the limit (RFC 5321 4.5.3.1.6).
    text_line_too_long = 554 (5, 6, 0) "text line too long",
        "A line of the message has more than 65,536 octets.",
        "Let the program that sends break lines, or encode the text as base64.";
    /// A bare CR or LF (RFC 5321 2.3.8).
    bare_line_ending = 554 (5, 5, 2) "a bare CR or LF: lines end with CRLF only",
        "A line ends with a carriage return or a line feed alone. To take it would let messages be smuggled.",
        "Let the client end lines with CRLF.";
    /// Too many `Received` fields, which indicates a mail loop (RFC 5321 6.3).
    too_many_hops = 554 (5, 4, 6) "too many hops, this looks like a loop",
        "The message has too many `Received` fields: it goes in a circle.",
        "Find the server that sends it back here: the fields name it.";
    /// End of content: DMARC fails, and the policy of the author's domain is `reject` (RFC 7489
    /// 10.3).
    dmarc_rejected = 550 (5, 7, 1) "refused by the DMARC policy of the domain in From",
        "The message has neither an SPF nor a DKIM pass for the domain in From, that domain publishes the DMARC policy `reject`, and the RelayDomains of all recipients say `verification: Enforce`. The text names the domain.",
        "The sender signs with a key of that domain, or sends from an address that its SPF record lists. To take such mail, write `inbound.verification: Report`: [verification](../verification.md).";
    /// RCPT from a client whose address is on a DNS block list (RFC 3463 3.8).
    block_listed = 554 (5, 7, 1) "your address is on a block list",
        "RCPT from a client that may not relay and whose address is on a list in `blockLists` of the EdgePool; the text names the list.",
        "The sender asks the list to remove the address, or logs in. Mail to `postmaster` is still taken: [filters](../filters.md#block-lists).";
    /// The edge has no memory to buffer the message for its milters (RFC 3463 3.4).
    no_memory = 452 (4, 3, 1) "no memory for this message now, try again later",
        "The message has to be held in memory, for a milter or for its long header, and the node holds as much as it may: the message waited too long for room, or came slowly while others waited.",
        "Clients try again. If it recurs, look for a slow milter or add edge nodes: [filters](../filters.md#memory).";
    /// The message should be put on hold, but the queue's storage format does not support that.
    cannot_hold = 451 (4, 3, 0) "the message cannot be put on hold now, try again later",
        "A milter wants the message held, and the stored format in force has no such messages.",
        "Finish the [upgrade](../upgrade.md); `postroad upgrade` shows what it waits for.";
    /// A milter rejects the message without a reply of its own (RFC 3463 3.8).
    filter_rejected = 550 (5, 7, 1) "rejected by a mail filter",
        "A milter of the EdgePool rejected the message, its client, its sender or one of its recipients.",
        "The edge's log names the milter, and the milter's log has the reason: [filters](../filters.md).";
    /// A milter rejects the message temporarily.
    filter_deferred = 451 (4, 7, 1) "deferred by a mail filter, try again later",
        "A milter of the EdgePool deferred the message, as greylisting does.",
        "Nothing: clients come again. The edge's log names the milter.";
    /// A milter failed, and its failure policy is to defer (RFC 3463 3.4).
    filter_unavailable = 451 (4, 3, 0) "a mail filter is not available, try again later",
        "A milter with `onFailure: Defer` could not be reached, did not answer in time, or broke the protocol.",
        "The edge's log names the milter and the cause: [filters](../filters.md). Clients come again meanwhile.";
    /// A milter failed, and its failure policy is to reject.
    filter_failed = 554 (5, 3, 0) "a mail filter failed",
        "A milter with `onFailure: Reject` could not be reached, did not answer in time, or broke the protocol.",
        "The edge's log names the milter and the cause: [filters](../filters.md). The message must be sent again.";
    /// The disks are full on a majority of the queue nodes in a Raft group (RFC 3463 3.4).
    queue_full = 452 (4, 3, 1) "queue full, try again later",
        "The disks of the queue nodes are full.",
        "`postroad queue summary` shows for which destinations mail waits. Make room: [operation](../operation.md).";
    /// The queue is unreachable, and the message was definitely not written.
    queue_unreachable = 451 (4, 3, 0) "queue not reachable, try again later",
        "The edge gets no answer from the queue, or a group has no leader.",
        "`postroad status` shows which queue nodes are missing.";
    /// The queue rejected the message temporarily.
    try_again = 451 (4, 3, 0) "cannot decide now, try again later",
        "The queue refused the message for now; the edge's log has the cause.",
        "Nothing if it passes: clients come again. Otherwise compare the clocks and the versions of edge and queue nodes.";
}

impl Reply {
    /// Reply to DATA before the content (RFC 5321 4.1.1.4). 3xx replies have no enhanced code
    /// (RFC 2034 section 4).
    pub fn start_mail_input() -> Reply {
        Reply::new(354, None, "end data with <CRLF>.<CRLF>")
    }

    /// Reply after the final dot, giving the message's queue ID.
    pub fn queued_as(id: &str) -> Reply {
        Reply {
            text: format!("queued as {id}").into(),
            ..Reply::committed()
        }
    }

    /// Like `queued_as`, for a message whose requested priority was lowered to 0.
    pub fn queued_with_lower_priority(id: &str) -> Reply {
        let reply = Reply::priority_lowered();
        let text = format!("{} as {id}", reply.text);
        reply.with_text(text)
    }

    /// Replaces the text of this reply.
    pub fn with_text(self, text: impl Into<std::borrow::Cow<'static, str>>) -> Reply {
        Reply {
            text: text.into(),
            ..self
        }
    }
}

/// Enhanced status codes used only in DSNs, never in the server's replies.
pub mod report {
    use crate::reply::EnhancedCode;

    /// The domain publishes a null MX and accepts no mail (RFC 7505 section 3).
    pub const NULL_MX: EnhancedCode = EnhancedCode::new(5, 1, 10);
    /// The domain does not exist (RFC 3463 3.2).
    pub const NO_SUCH_DOMAIN: EnhancedCode = EnhancedCode::new(5, 1, 2);
    /// The next hop does not offer SMTPUTF8 (RFC 6531 3.5).
    pub const SMTPUTF8_NOT_OFFERED: EnhancedCode = EnhancedCode::new(5, 6, 7);
    /// The message exceeds the next hop's SIZE limit (RFC 1870 section 5).
    pub const MESSAGE_TOO_LARGE: EnhancedCode = EnhancedCode::new(5, 3, 4);
    /// The delivery time expired (RFC 3463 3.5).
    pub const DELIVERY_TIME_EXPIRED: EnhancedCode = EnhancedCode::new(4, 4, 7);
    /// No answer from the host (RFC 3463 3.5).
    pub const NO_ANSWER_FROM_HOST: EnhancedCode = EnhancedCode::new(4, 4, 1);
    /// The connection broke (RFC 3463 3.5).
    pub const BAD_CONNECTION: EnhancedCode = EnhancedCode::new(4, 4, 2);
    /// The DNS lookup failed temporarily (RFC 3463 3.5).
    pub const DNS_LOOKUP_FAILED: EnhancedCode = EnhancedCode::new(4, 4, 3);
    /// TLS is required and the next hop does not offer it (RFC 3463 3.8, X.7.4).
    pub const TLS_NOT_OFFERED: EnhancedCode = EnhancedCode::new(4, 7, 4);
    /// The TLS handshake failed, or the certificate does not match the next hop (RFC 3463 3.8,
    /// X.7.5).
    pub const TLS_FAILED: EnhancedCode = EnhancedCode::new(4, 7, 5);
    /// Authentication with the next hop failed (RFC 4954 section 6, X.7.8).
    pub const NEXT_HOP_AUTH_FAILED: EnhancedCode = EnhancedCode::new(4, 7, 8);
    /// The host is not accepting mail (RFC 3463 3.4).
    pub const HOST_NOT_ACCEPTING_MAIL: EnhancedCode = EnhancedCode::new(4, 3, 2);
    /// The response was not valid SMTP (RFC 3463 3.6).
    pub const SMTP_PROTOCOL_ERROR: EnhancedCode = EnhancedCode::new(4, 5, 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reply_has_one_class_and_short_lines() {
        for (reply, _, remedy) in REPLIES {
            let reply = reply();
            let enhanced = reply.enhanced.unwrap();
            assert_eq!(u16::from(enhanced.class), reply.code / 100, "{reply}");
            assert!(
                reply.text.is_ascii() && reply.to_bytes().len() < 100,
                "{reply}"
            );
            let refuses = reply.is_transient() || reply.is_permanent();
            assert_ne!(refuses, remedy.is_empty(), "{reply}");
        }
    }
}
