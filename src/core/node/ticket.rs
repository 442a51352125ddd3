//! Issues and decodes tickets of disk operations. A ticket is a counter with the number of its
//! owner in the low bits.

use crate::kernel::Ticket;

/// Actor that waits for a disk operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Owner {
    Journal,
    Applier,
    Snapshots,
}

const OWNER_COUNT: u64 = 4;

/// Issues the tickets of one owner.
#[derive(Debug)]
pub struct Tickets {
    owner: Owner,
    issued: u64,
}

impl Tickets {
    /// Creates a counter that has issued no tickets.
    pub const fn new(owner: Owner) -> Self {
        Self { owner, issued: 0 }
    }

    /// Returns a new, unique ticket.
    pub fn issue(&mut self) -> Ticket {
        self.issued += 1;
        let owner = match self.owner {
            Owner::Journal => 0,
            Owner::Applier => 1,
            Owner::Snapshots => 2,
        };
        Ticket::new(self.issued * OWNER_COUNT + owner)
    }
}

/// Returns the owner of a ticket, or `None` for a number that no owner issues.
pub fn owner_of(ticket: Ticket) -> Option<Owner> {
    match ticket.get() % OWNER_COUNT {
        0 => Some(Owner::Journal),
        1 => Some(Owner::Applier),
        2 => Some(Owner::Snapshots),
        _ => None,
    }
}
