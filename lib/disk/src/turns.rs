//! A queue in which connections take turns by cost (self-clocked fair queueing).
//!
//! The items of one connection keep their order. Its first item is due when a virtual clock has advanced by the item's
//! cost, and the clock jumps to the due time of each item that is served. So busy connections get equal shares, and a
//! cheap item overtakes the expensive items of other connections.

use std::collections::{BTreeMap, BTreeSet};

/// Identifies an item: its connection, and its number in the order of arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket(u64, u64);

/// Items that wait for their turn.
#[derive(Debug)]
pub struct Turns<T> {
    lanes: BTreeMap<u64, Lane<T>>,
    /// The first item of each lane: its due time, number and connection.
    heads: BTreeSet<(u64, u64, u64)>,
    clock: u64,
    arrivals: u64,
}

/// The items of one connection. It is never empty.
#[derive(Debug)]
struct Lane<T> {
    /// The clock when the connection began to wait, or was last served.
    since: u64,
    /// Each item with its cost, by number.
    items: BTreeMap<u64, (u64, T)>,
}

impl<T> Lane<T> {
    fn head(&self, connection: u64) -> Option<(u64, u64, u64)> {
        self.items.first_key_value().map(|(number, (cost, _))| (self.since + cost, *number, connection))
    }
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        Turns::new()
    }
}

impl<T> Turns<T> {
    /// An empty queue.
    pub const fn new() -> Turns<T> {
        Turns { lanes: BTreeMap::new(), heads: BTreeSet::new(), clock: 0, arrivals: 0 }
    }

    /// Whether no item waits.
    pub fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }

    /// Queues an item behind the others of its connection.
    pub fn push(&mut self, connection: u64, cost: usize, item: T) -> Ticket {
        self.arrivals += 1;
        let lane = self.lanes.entry(connection).or_insert(Lane { since: self.clock, items: BTreeMap::new() });
        // The bounds make the clock advance, and keep it from overflowing.
        lane.items.insert(self.arrivals, (cost.clamp(1, u32::MAX as usize) as u64, item));
        self.heads.extend(lane.head(connection));
        Ticket(connection, self.arrivals)
    }

    /// The item whose turn it is.
    pub fn first(&self) -> Option<Ticket> {
        self.heads.first().map(|(_, number, connection)| Ticket(*connection, *number))
    }

    /// The item of a ticket, while it waits.
    pub fn get_mut(&mut self, Ticket(connection, number): Ticket) -> Option<&mut T> {
        self.lanes.get_mut(&connection)?.items.get_mut(&number).map(|(_, item)| item)
    }

    /// Serves the item whose turn it is.
    pub fn pop(&mut self) -> Option<T> {
        let &(due, number, connection) = self.heads.first()?;
        self.clock = self.clock.max(due);
        self.take(Ticket(connection, number), Some(self.clock))
    }

    /// Removes an item without charging its connection.
    pub fn cancel(&mut self, ticket: Ticket) {
        self.take(ticket, None);
    }

    fn take(&mut self, Ticket(connection, number): Ticket, served_at: Option<u64>) -> Option<T> {
        let lane = self.lanes.get_mut(&connection)?;
        let head = lane.head(connection).expect("a lane is never empty");
        assert!(self.heads.remove(&head), "the first item of each lane is among the heads");

        let item = lane.items.remove(&number);
        lane.since = served_at.unwrap_or(lane.since);
        match lane.head(connection) {
            Some(head) => drop(self.heads.insert(head)),
            None => drop(self.lanes.remove(&connection)),
        }
        item.map(|(_, item)| item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serve(turns: &mut Turns<char>, count: usize) -> String {
        std::iter::from_fn(|| turns.pop()).take(count).collect()
    }

    #[test]
    fn connections_get_equal_shares_of_the_cost() {
        let mut turns = Turns::new();
        for (connection, cost, items) in [(1, 30, "ABC"), (2, 10, "abcdefg")] {
            items.chars().for_each(|item| _ = turns.push(connection, cost, item));
        }
        assert_eq!(serve(&mut turns, 10), "abAcdeBfgC");
        assert!(turns.is_empty() && turns.lanes.is_empty());
    }

    #[test]
    fn a_stream_of_cheap_items_does_not_starve_an_expensive_one() {
        let mut turns = Turns::new();
        turns.push(0, 30, 'A');
        let served = (1..=3).map(|connection| {
            turns.push(connection, 10, 'a');
            serve(&mut turns, 1)
        });
        assert_eq!(served.collect::<String>(), "aaA");
    }

    #[test]
    fn canceled_items_cost_nothing() {
        let mut turns = Turns::new();
        let canceled = [turns.push(1, 1000, 'x'), turns.push(1, 1000, 'y')];
        turns.push(1, 10, 'a');
        turns.push(2, 20, 'b');
        canceled.into_iter().for_each(|ticket| turns.cancel(ticket));
        assert_eq!(serve(&mut turns, 9), "ab");
    }
}
