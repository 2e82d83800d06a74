"""What stands in a picture."""

from fedgen.server.drawing.canvas import Canvas, TextLine


def texts(canvas: Canvas | None, anchor: str) -> list[str]:
    """In the order in which they are drawn.

    anchor: "start" for legends, "end" for the marks of a vertical axis, "middle" for cells and horizontal axes.
    """
    assert canvas is not None
    return [shape.words for shape in canvas.shapes if isinstance(shape, TextLine) and shape.anchor == anchor]
