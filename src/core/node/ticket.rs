//! Issues and decodes tickets of disk operations. A ticket is a counter with the number of its
//! owner in the low bits.

use crate::kernel::Ticket;

/// Actor that waits for a disk operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TicketOwner {
    Journal,
    Applier,
    Snapshots,
}

const OWNER_COUNT: u64 = 4;

/// Issues the tickets of one owner.
#[derive(Debug)]
pub struct Tickets {
    owner: TicketOwner,
    issued: u64,
}

impl Tickets {
    /// Creates a counter that has issued no tickets.
    pub const fn new(owner: TicketOwner) -> Self {
        Self { owner, issued: 0 }
    }

    /// Returns a new, unique ticket.
    pub fn issue(&mut self) -> Ticket {
        self.issued += 1;
        let owner = match self.owner {
            TicketOwner::Journal => 0,
            TicketOwner::Applier => 1,
            TicketOwner::Snapshots => 2,
        };
        Ticket::new(self.issued * OWNER_COUNT + owner)
    }
}

/// Returns the owner of a ticket, or `None` for a number that no owner issues.
pub fn owner_of(ticket: Ticket) -> Option<TicketOwner> {
    match ticket.get() % OWNER_COUNT {
        0 => Some(TicketOwner::Journal),
        1 => Some(TicketOwner::Applier),
        2 => Some(TicketOwner::Snapshots),
        _ => None,
    }
}
