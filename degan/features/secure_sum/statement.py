"""What the secure sum of an experiment hides, and what it does not: a part of `protection.statement`."""

from degan.outgoing.policy import Outgoing


def statement(outgoing: Outgoing) -> list[str]:
    """The statement as a list of paragraphs; empty without a secure sum."""
    settings = outgoing.settings
    if not settings.privacy.has_secure_sum:
        return []
    min_sites = settings.privacy.min_sites(settings.workers)
    workers = settings.workers
    is_all = min_sites == workers
    colluding = "any one other site" if min_sites == 3 else f"up to {min_sites - 2} other sites that work together"
    sites = f"all {workers} sites" if is_all else f"at least {min_sites} of the {workers} sites"
    is_study = settings.security.study is not None
    between_cohorts = (
        "differences between cohorts: when a site drops out or joins, two sums give an estimate of its update, and a "
        "dishonest leader or relay can arrange that (privacy.secure_sum: all prevents it)"
    )
    between_experiments = (
        "the difference between two experiments' exact sums or counts over other sites or samples, which is why a "
        "site holds such an experiment for its operator"
    )
    not_hidden = [
        "the model itself, which can reveal something about single samples",
        "what a sum shows, such as a class that only one site holds, or a site with most of the data",
        "" if is_all else between_cohorts,
        between_experiments if is_study and not settings.has_epsilon else "",
        "each site's number of samples" if outgoing.sends("samples") else "",
        "the weights with which one site's script begins" if outgoing.sends("initial") else "",
        "" if is_study else "what a run folder has, from whoever collects it, as degan hosts does",
        "who takes part in a round, and when",
    ]
    return [
        f"The secure sum hides each site's update from the relay, from the organiser, and from {colluding}, even the "
        f"one that leads a round: they see only sums over {sites}. Losses and metrics stay at each site.",
        f"It does not hide: {'; '.join(filter(None, not_hidden))}.",
        "It does not protect against a crafted model that a leader sends to all, poisoned updates, or custom code that "
        "reads the keys.",
        "It holds only if the sites compare the fingerprint of their identities outside of degan: otherwise the "
        "organiser can pose as sites.",
    ]
