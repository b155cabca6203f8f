//! Places super-gangs: enough of their sets get their minimum in one turn, or all are rolled back.

use super::Fill;
use super::booking::Part;
use crate::contend::Domain;
use crate::place::GangShortfall;
use crate::round::Pass;
use crate::view::QueueKey;

impl Fill<'_> {
    /// Places a gang together with the other sets that it needs to start.
    pub(super) fn place_sets(&mut self, number: usize, head: usize) {
        let looked = self.looked.get(head);
        let missing = looked.map_or(0, |it| self.view.missing_sets(it.framework, it.id));
        if missing > 1 {
            self.try_sets(number, head, missing);
        } else {
            self.place_together(number, head, Part::All);
        }
    }

    /// Each set is booked, so that the next sees what it leaves; too few are taken back.
    fn try_sets(&mut self, number: usize, head: usize, missing: usize) -> Option<()> {
        let sets = self.look_at_sets(number, head)?;
        let contender = self.contenders.get(number)?;
        let (role, out) = (contender.role, contender.out);
        let booked = (
            self.scratch.clone(),
            self.role_table.clone(),
            self.served.clone(),
        );
        let counted = (
            contender.held.clone(),
            self.roles.get(role)?.held.clone(),
            self.out.get(out)?.amounts.clone(),
        );
        let looks = sets.iter().map(|at| self.looked.get(*at).cloned());
        let looks: Vec<_> = looks.collect::<Option<_>>()?;

        self.place_together(number, head, Part::FirstSet);
        if self.looked.get(head)?.placed == 0 {
            return None;
        }
        let mut have: usize = 0;
        for set in &sets {
            if self.looked.get(*set)?.placed == 0 {
                self.place_together(number, *set, Part::FurtherSet);
            }
            have = have.saturating_add(usize::from(self.looked.get(*set)?.placed > 0));
        }
        if have >= missing {
            return Some(());
        }

        let examined = self.scratch.examined;
        (self.scratch, self.role_table, self.served) = booked;
        // The copy is work too, and the round is bounded by that.
        self.scratch.examined = examined.saturating_add(self.scratch.drafts.len());
        (
            self.contenders.get_mut(number)?.held,
            self.roles.get_mut(role)?.held,
            self.out.get_mut(out)?.amounts,
        ) = counted;
        for (set, look) in sets.into_iter().zip(looks) {
            *self.looked.get_mut(set)? = look;
        }
        // In an earlier pass it may have been the quota, which is wider in the next.
        if self.pass == Pass::Spill {
            self.looked.get_mut(head)?.apart = Some(GangShortfall::sets(missing, have));
        }
        None
    }

    /// The indexes among the examined claims of this set and all that wait with it.
    fn look_at_sets(&mut self, number: usize, head: usize) -> Option<Vec<usize>> {
        let (view, looked) = (self.view, self.looked.get(head)?);
        let (framework, own) = (looked.framework, looked.id);
        let mut sets = vec![head];
        for (id, claim) in view.waiting_sets(framework, own).filter(|it| it.0 != own) {
            let contender = self.contenders.get(number)?;
            let (queue, place) = (contender.queue, QueueKey::of(id, claim));
            let place = queue.sources.iter().find_map(|it| it.places.get(&place))?;
            let known = contender.known.get(place).copied();
            let set = known.or_else(|| self.note(framework, place, (Domain::All, None), false))?;
            self.contenders.get_mut(number)?.known.insert(place, set);
            sets.push(set);
        }
        Some(sets)
    }
}
