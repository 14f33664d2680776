//! SRV records, and the order in which clients try them (RFC 2782).

/// An SRV record: one instance of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Srv {
    /// Clients try instances with a lower priority first.
    pub priority: u16,
    /// The share of calls among the instances with the same priority.
    pub weight: u16,
    /// The TCP or UDP port.
    pub port: u16,
    /// The host name, without the trailing dot.
    pub target: String,
}

/// Sorts by priority. Within a priority, each next instance is drawn with a probability proportional to its weight.
/// `random` returns a number below its argument, which is never 0.
pub(crate) fn by_priority_and_weight(mut all: Vec<Srv>, mut random: impl FnMut(u64) -> u64) -> Vec<Srv> {
    // Instances without weight come first in the list: they then have a small chance of being drawn.
    all.sort_by_key(|srv| (srv.priority, srv.weight));
    let mut begin = 0;
    while begin < all.len() {
        let rest = &all[begin..];
        let len = rest.iter().take_while(|srv| srv.priority == rest[0].priority).count();
        let total: u64 = rest[..len].iter().map(|srv| u64::from(srv.weight)).sum();

        let drawn = random(total + 1);
        let mut sum = 0;
        let chosen = rest[..len].iter().position(|srv| {
            sum += u64::from(srv.weight);
            sum >= drawn
        });
        // Rotating instead of swapping keeps the remaining instances sorted.
        all[begin..begin + len][..=chosen.unwrap_or(0)].rotate_right(1);
        begin += 1;
    }
    all
}
