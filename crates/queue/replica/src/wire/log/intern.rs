//! Shared copies of the strings that most entries have in common: tenants, classes, destinations,
//! node names.

use std::cell::RefCell;
use std::sync::Arc;

use message::Destination;

/// Number of slots in the string interning cache, per thread and string type. Enough for a node's
/// busy destinations, and at most 64 KiB including the strings.
const CACHE_SLOTS: usize = 512;

/// Maximum length in bytes of an interned string. Longer strings are rarely repeated and would
/// waste memory.
const INTERNED_BYTES_MAX: usize = 64;

thread_local! {
    static INTERNED_STRINGS: RefCell<Vec<Option<Arc<str>>>> =
        RefCell::new(vec![None; CACHE_SLOTS]);
    static INTERNED_DESTINATIONS: RefCell<Vec<Option<Destination>>> =
        RefCell::new(vec![None; CACHE_SLOTS]);
}

/// Returns a shared copy of `text` from a direct-mapped cache. A colliding string replaces the
/// cached one, so memory is bounded without eviction.
fn intern_in<T: Clone>(
    slots: &RefCell<Vec<Option<T>>>,
    text: &str,
    as_str: impl Fn(&T) -> &str,
    make: impl Fn(&str) -> T,
) -> T {
    if text.len() > INTERNED_BYTES_MAX {
        return make(text);
    }
    let mut slots = slots.borrow_mut();
    let slot = &mut slots[cache_slot_of(text)];
    if let Some(known) = slot.as_ref().filter(|known| as_str(known) == text) {
        return known.clone();
    }
    let fresh = make(text);
    *slot = Some(fresh.clone());
    fresh
}

/// Returns the cache slot for `text`, using FNV-1a. The strings are short, and a deliberate
/// collision costs only an allocation.
fn cache_slot_of(text: &str) -> usize {
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |h, b| {
        (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3)
    });
    (hash ^ (hash >> 32)) as usize % CACHE_SLOTS
}

pub(crate) fn text(text: &str) -> Arc<str> {
    INTERNED_STRINGS.with(|slots| intern_in(slots, text, |known| known, |text| Arc::from(text)))
}

pub(crate) fn destination(text: &str) -> Destination {
    INTERNED_DESTINATIONS.with(|slots| {
        intern_in(
            slots,
            text,
            Destination::as_str,
            Destination::from_canonical,
        )
    })
}
