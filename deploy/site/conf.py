"""Sphinx configuration for the documentation site. See build.py."""

from skep import __version__

project = "Skep"
release = version = __version__
html_title = f"Skep {__version__}"

extensions = ["myst_parser"]
# Links use GitHub-style heading anchors.
myst_heading_anchors = 4
highlight_language = "none"
# Smart quotes would turn the "--" of an option into a dash.
smartquotes = False

html_theme = "furo"
html_static_path = ["style"]
templates_path = ["templates"]
html_css_files = ["tables.css"]
html_copy_source = False
html_show_copyright = False
# Furo's footer already links to Sphinx.
html_show_sphinx = False
# Search summaries fetch other pages, which browsers do not allow for file:// URLs.
html_show_search_summary = False
