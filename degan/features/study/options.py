"""The options of a study's commands. Each `dest` is a parameter of the command's function."""

import functools
import json
from argparse import ArgumentParser

from degan.settings import code_option
from degan.utils.option_checks import DefaultInt
from launch import options


def relay(parser: ArgumentParser) -> None:
    parser.add_argument("file", metavar="EXPERIMENT", help="experiment file, or a copied folder `relay`")
    parser.add_argument("--out", metavar="DIR", help="the folder with the study's secrets; default: EXPERIMENT.study")
    parser.add_argument(
        "--memory", metavar="SIZE", help="memory limit, such as 2gb; default: half of this machine's memory"
    )
    parser.add_argument(
        "--port",
        metavar="N",
        type=int,
        help="local port, if the public one is forwarded; default: the port of peers.relay",
    )
    code_option.add_options(parser, "the study's custom code, if the experiment needs it")


def invite(parser: ArgumentParser) -> None:
    parser.add_argument("file", metavar="EXPERIMENT", help="experiment file of the study")
    parser.add_argument("--site", metavar="NAME", required=True, help="the site's name in peers.seats")
    parser.add_argument("--out", metavar="FILE", help="the invitation file; default: NAME.invite")
    parser.add_argument("--study", metavar="DIR", help="the folder with the study's secrets; default: EXPERIMENT.study")
    parser.add_argument(
        "--days", metavar="N", type=int, default=DefaultInt(90), help="days until the invitation expires; default: 90"
    )
    code_option.add_options(parser, "the study's custom code, which the site reviews; default: the code given last")
    parser.add_argument(
        "--withdraw",
        dest="is_withdrawn",
        action="store_true",
        help="withdraw the invitation, which locks the site out at once",
    )
    parser.add_argument(
        "--new-key", dest="has_new_key", action="store_true", help="renew the run key; all sites need new invitations"
    )


def join(parser: ArgumentParser) -> None:
    parser.add_argument("file", metavar="INVITATION", help="the invitation file from the study's organiser")
    parser.add_argument("--root", metavar="DIR", help="the folder with this site's data")
    parser.add_argument("--out", metavar="DIR", help="the run folder; default: runs/STUDY-SITE")
    options.add_overrides(parser, "override a setting of this site; repeatable")
    parser.add_argument(
        "--check",
        dest="is_check",
        action="store_true",
        help="check the data and the connection, and list what would be sent, without sending it",
    )
    parser.add_argument(
        "--page", metavar="FILE.md", help="also write what this study sends and hides, for its approver"
    )
    parser.add_argument("--init-from", metavar="FILE", help="the study's initial weights, if any; `relay` fetches them")
    parser.add_argument(
        "--approve",
        dest="approvals",
        action="append",
        default=[],
        metavar="DIFFERENCE",
        help="allow a sum that differs from earlier ones, or settle an earlier run, as a refusal names it; repeatable",
    )
    _add_site_data_options(parser)


def _add_site_data_options(parser: ArgumentParser) -> None:
    """The options that say how a site's files are read."""
    for flag, metavar, key, text in (
        ("--label-file", "FILE", "data.label_file", "the file that lists the labels"),
        ("--label-column", "NAME", "data.label_column", "the class column of the label list"),
        ("--group-by", "NAME", "data.group_by", "the patient column, or `folder`, or `none`"),
    ):
        as_setting = functools.partial(override, key)
        parser.add_argument(flag, dest="overrides", metavar=metavar, action="append", type=as_setting, help=text)
    parser.add_argument(
        "--batch-size",
        dest="overrides",
        metavar="N",
        action="append",
        type="data.batch_size={}".format,
        help="this site's batch size",
    )
    parser.add_argument(
        "--label",
        dest="labels",
        metavar="SPELLING=CLASS",
        action="append",
        default=[],
        help="this site's name for a class of the study; repeatable",
    )


def override(key: str, value: object) -> str:
    """Build the `--set` for a value, quoted so that it is never parsed as another type."""
    return f"{key}={json.dumps(value, ensure_ascii=False)}"


def _add_set(parser: ArgumentParser, text: str) -> None:
    parser.add_argument("--set", dest="overrides", metavar="a.b=c", action="append", default=[], help=text)


def serve(parser: ArgumentParser) -> None:
    parser.add_argument("file", metavar="INVITATION", help="the invitation file from the study's organiser")
    parser.add_argument("--root", metavar="DIR", help="the folder with this site's data")
    parser.add_argument("--out", metavar="DIR", help="the service's folder; default: runs/STUDY-SITE-service")
    _add_set(parser, "override a setting of this site, such as device; repeatable")
    exclusive = parser.add_mutually_exclusive_group()
    exclusive.add_argument(
        "--check", dest="is_check", action="store_true", help="write the policy, check data and connection, and exit"
    )
    exclusive.add_argument(
        "--systemd", dest="is_unit", action="store_true", help="print a systemd unit for this command"
    )
    _add_site_data_options(parser)


def submit(parser: ArgumentParser) -> None:
    parser.add_argument("file", metavar="EXPERIMENT", help="experiment file of the study")
    _add_set(parser, "override a setting; repeatable")
    parser.add_argument(
        "--grid",
        dest="grids",
        metavar="a.b=1,2",
        action="append",
        default=[],
        help="a setting and its values, or a range such as 1..5; repeatable",
    )
    code_option.add_options(parser, "custom code, which each site approves; default: that of the invitations")
    parser.add_argument(
        "--days",
        metavar="N",
        type=int,
        default=DefaultInt(30),
        help="days within which the sites may begin it; default: 30",
    )
    parser.add_argument("--resume", metavar="N", type=int, help="resume this stopped experiment instead")


def stats(parser: ArgumentParser) -> None:
    parser.add_argument("file", metavar="EXPERIMENT", help="experiment file of the study")
    parser.add_argument("--experiment", metavar="N", type=int, help="show an earlier request, with its later answers")
    parser.add_argument(
        "--wait", dest="wait_s", metavar="S", type=float, default=600.0, help="seconds to wait for sites; default: 600"
    )
    parser.add_argument("--code", metavar="FILE", help="custom code that reads the data; default: the invitations'")
    parser.add_argument("--out", metavar="DIR", help="the folder for the page; default: runs/STUDY-NUMBER-study")


def approve(parser: ArgumentParser) -> None:
    parser.add_argument("target", metavar="SERVICE", help="the service's folder, or its invitation")
    parser.add_argument(
        "which", metavar="NUMBER|DIGEST", nargs="?", help="an experiment, or its code; without it, show all that wait"
    )
    parser.add_argument("--decline", dest="is_declined", action="store_true", help="decline it instead")
