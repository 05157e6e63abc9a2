"""The options of the commands for a study's queue. Each `dest` is a parameter of the command's function."""

from __future__ import annotations

from argparse import ArgumentParser

from degan.settings import code_option
from launch import options


def _add_overrides(parser: ArgumentParser, text: str) -> None:
    parser.add_argument("--set", dest="overrides", metavar="a.b=c", action="append", default=[], help=text)


def serve(parser: ArgumentParser) -> None:
    parser.add_argument("file", metavar="INVITATION", help="the invitation file from the study's organiser")
    parser.add_argument("--root", metavar="DIR", help="the folder with this site's data")
    parser.add_argument("--out", metavar="DIR", help="the service's folder; default: runs/STUDY-SITE-service")
    _add_overrides(parser, "override a setting of this site, such as device; repeatable")
    exclusive = parser.add_mutually_exclusive_group()
    exclusive.add_argument(
        "--check", dest="is_check", action="store_true", help="write the policy, check data and connection, and exit"
    )
    exclusive.add_argument(
        "--systemd", dest="is_unit", action="store_true", help="print a systemd unit for this command"
    )
    options.add_site_data_options(parser)


def submit(parser: ArgumentParser) -> None:
    parser.add_argument("file", metavar="EXPERIMENT", help="experiment file of the study")
    _add_overrides(parser, "override a setting; repeatable")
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
        "--days", metavar="N", type=int, default=30, help="days within which the sites may begin it; default: 30"
    )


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
