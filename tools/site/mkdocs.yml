# The settings of Zensical, to which build.py adds the navigation.
site_name: tkcoord
site_description: Rate limits, quotas and concurrency limits that hold across instances and regions
site_url: https://tkcoord.github.io/tkcoord/
repo_url: https://github.com/tkcoord/tkcoord
edit_uri: edit/main/docs/
site_dir: html
extra_css: [site.css]

theme:
  font: false # The default fonts come from a third party.
  icon: { logo: material/speedometer }
  features:
    - content.action.edit
    - content.code.copy
    - content.tabs.link
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }

markdown_extensions:
  - pymdownx.superfences
  - pymdownx.tabbed: { alternate_style: true }
  - pymdownx.tasklist
  - sane_lists
  - toc:
      permalink: true
      toc_depth: 3
      # These are the anchors that GitHub gives to headings.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
