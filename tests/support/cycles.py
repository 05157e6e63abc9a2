"""A contract for import-linter: no module imports itself through others, for types or inside a function either."""

import graphlib

from importlinter import Contract, ContractCheck, fields, output


class NoCycles(Contract):
    """Modules form no cycle, except within the package `unit`, which counts as one module."""

    unit = fields.StringField()

    def check(self, graph, verbose):
        graph.squash_module(self.unit)
        imports = {module: graph.find_modules_directly_imported_by(module) - {module} for module in graph.modules}
        try:
            graphlib.TopologicalSorter(imports).prepare()
        except graphlib.CycleError as error:
            return ContractCheck(kept=False, metadata={"cycle": error.args[1][::-1]})
        return ContractCheck(kept=True)

    def render_broken_contract(self, check):
        output.print_error(" ->\n".join(check.metadata["cycle"]))
