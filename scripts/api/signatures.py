"""Prints rustdoc's types in a Rust-like form that omits what callers cannot depend on."""

from dataclasses import dataclass
from typing import Any

from rustdoc import Json


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


@dataclass
class Printer:
    """Prints the types of one crate. An unknown construct is an error, so that no change goes unnoticed."""

    crate: Json
    self_type: str = "Self"

    def name(self, item_id: int) -> str:
        """Omits the modules, so that an item can move."""
        path = self.crate["paths"][str(item_id)]["path"]
        return f"{path[0]}::{path[-1]}"

    def path(self, path: Json) -> str:
        # Derive macros define types inside anonymous constants, which have no path.
        name = self.name(path["id"]) if str(path["id"]) in self.crate["paths"] else str(path["path"])
        return name + self.show(path["args"])

    def each(self, nodes: list[Any]) -> list[str]:
        return [self.show(node) for node in nodes]

    def bounds(self, nodes: list[Json]) -> str:
        return " + ".join(sorted(self.each(nodes)))

    def call(self, inputs: list[Json], output: Json | None) -> str:
        return f"({', '.join(self.each(inputs))})" + (f" -> {self.show(output)}" if output else "")

    def function(self, function: Json) -> str:
        qualifiers = "".join(f"{word} " for word in ("async", "unsafe") if function["header"][f"is_{word}"])
        inputs = function["sig"]["inputs"]
        kind = "method" if inputs and inputs[0][0] == "self" else "fn"
        generics = self.generics(function["generics"]) if "generics" in function else ""
        return qualifiers + kind + generics + self.call([node for _, node in inputs], function["sig"]["output"])

    def generics(self, generics: Json) -> str:
        """Lists the parameters and then their bounds, so that a bound can move into a `where` clause."""
        names = []
        bounds = set()
        for parameter in generics["params"]:
            of_type = parameter["kind"].get("type", {})
            # An `impl Trait` argument shows its own bounds.
            if not of_type.get("is_synthetic"):
                names.append(parameter["name"])
                bounds |= {f"{parameter['name']}: {bound}" for bound in self.each(of_type.get("bounds", []))}
        for predicate in generics["where_predicates"]:
            if bounded := predicate.get("bound_predicate"):
                bounds |= {f"{self.show(bounded['type'])}: {bound}" for bound in self.each(bounded["bounds"])}
        return angled(names + sorted(bounds))

    def show(self, node: Any) -> str:
        """Prints a type, a bound or a list of generic arguments."""
        match node:
            case None:
                return ""
            case {"generic": "Self"}:
                return self.self_type
            case {"generic": text} | {"primitive": text} | {"lifetime": text} | {"outlives": text} | {"param": text}:
                return str(text)
            case {"const": {"expr": text}}:
                return str(text)
            case {"type": inner} | {"equality": inner}:
                return self.show(inner)
            case {"resolved_path": path}:
                return self.path(path)
            case {"tuple": parts}:
                return self.call(parts, None)
            case {"slice": element}:
                return f"[{self.show(element)}]"
            case {"array": {"type": element, "len": length}}:
                return f"[{self.show(element)}; {length}]"
            case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": is_mutable, "type": target}}:
                return "&" + (f"{lifetime} " if lifetime else "") + ("mut " if is_mutable else "") + self.show(target)
            case {"raw_pointer": {"is_mutable": is_mutable, "type": target}}:
                return ("*mut " if is_mutable else "*const ") + self.show(target)
            case {"function_pointer": function}:
                return self.function(function)
            case {"impl_trait": bounds} | {"constraint": bounds}:
                return f"impl {self.bounds(bounds)}"
            case {"dyn_trait": {"traits": traits, "lifetime": lifetime}}:
                names = sorted(self.path(each["trait"]) for each in traits)
                return "dyn " + " + ".join(names + ([lifetime] if lifetime else []))
            case {"qualified_path": {"self_type": owner, "name": name, "args": arguments}}:
                return f"<{self.show(owner)}>::{name}{self.show(arguments)}"
            case {"trait_bound": {"trait": path, "modifier": modifier}}:
                return ("?" if modifier == "maybe" else "") + self.path(path)
            case {"use": captured}:
                return f"use<{', '.join(self.each(captured))}>"
            case {"angle_bracketed": {"args": arguments, "constraints": constraints}}:
                bindings = [f"{each['name']} = {self.show(each['binding'])}" for each in constraints]
                return angled(self.each(arguments) + bindings)
            case {"parenthesized": {"inputs": inputs, "output": output}}:
                return self.call(inputs, output)
        raise ValueError(f"cannot print {node}, of rustdoc's format {self.crate['format_version']}")
